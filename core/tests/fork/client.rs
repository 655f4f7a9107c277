//! Clients, locks and sockets across `fork`, and at the exit of a forked process.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::{Client, ErrorKind, KeyState, Lock};
use fairlock_test_support::{Proxy, TIMEOUT, assert_exits_cleanly, eventually, forked};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Barrier, mpsc};
use std::time::{Duration, Instant};

/// A bound on the descriptor numbers in use. It is the usual soft limit on open files.
#[cfg(target_os = "linux")]
const DESCRIPTOR_LIMIT: std::os::fd::RawFd = 1024;

/// Cleans up when a test ends, even by a panic.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

fn hold(client: &Client, key: &str) -> Lock {
    client.acquire(key).wait(TIMEOUT).block().unwrap()
}

fn is_held(client: &Client, key: &str) -> bool {
    matches!(client.inspect(key).block(), Ok(KeyState::Held(_)))
}

fn queue_length(client: &Client, key: &str) -> u64 {
    client.waiters(key, 1).block().unwrap().count
}

#[test]
fn inherited_client_works_in_child() {
    let server = server();
    let client = Client::builder()
        .servers(server.address().to_string())
        .name("both")
        .build()
        .unwrap();
    let lock = hold(&client, "parent");

    forked(|| {
        let mine = hold(&client, "child");
        assert!(client.try_acquire("parent").block().unwrap().is_none());
        assert_eq!(mine.release().block(), Ok(true));
        let mine = pollster::block_on(async { client.acquire("child").await }).unwrap();
        drop(mine);
    });

    assert!(lock.is_held());
    assert!(is_held(&client, "parent"));
    assert_eq!(lock.release().block(), Ok(true));
    drop(hold(&client, "child"));
}

#[test]
fn default_name_has_own_pid() {
    fn holder(client: &Client) -> String {
        let lock = hold(client, "k");
        let state = client.inspect("k").block().unwrap();
        assert_eq!(lock.release().block(), Ok(true));
        match state {
            KeyState::Held(held) => String::from_utf8(held.name.unwrap()).unwrap(),
            _ => panic!("the key is not held"),
        }
    }

    let server = server();
    let client = client(&server);
    let parent = std::process::id();
    assert!(holder(&client).ends_with(&format!(":{parent}")));

    forked(|| {
        let child = std::process::id();
        assert_ne!(child, parent);
        assert!(holder(&client).ends_with(&format!(":{child}")));
    });
}

#[test]
fn new_client_works_in_child() {
    let server = server();
    let address = server.address().to_string();
    let parent_client = Client::new(address.as_str()).unwrap();
    // A completed call shows that the parent's runtime is running at the time of the fork.
    drop(hold(&parent_client, "warm"));

    forked(|| {
        let client = Client::new(address.as_str()).unwrap();
        let lock = hold(&client, "child");
        assert_eq!(lock.release().block(), Ok(true));
        client.close().block().unwrap();
    });

    drop(hold(&parent_client, "child"));
}

#[test]
fn child_cannot_use_parent_locks() {
    // Short enough to wait for, and long enough that a loaded machine renews it in time.
    const LEASE: Duration = Duration::from_secs(3);

    let server = server();
    let client = client(&server);
    let lock = client
        .acquire("k")
        .lease(LEASE)
        .keep_alive()
        .on_lost(|reason| panic!("lost: {reason}"))
        .block()
        .unwrap();
    // The child takes and drops its copy of the lock. The parent's copy stays in the option.
    let mut lock = Some(lock);

    forked(|| {
        let lock = lock.take().unwrap();
        assert!(!lock.is_held());
        let error = lock.release().block().unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::Forked);
        let error = lock.renew().block().unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::Forked);
        drop(lock);
        drop(client.clone());
    });

    // Outlast the lease, which only the parent's renewals can extend.
    std::thread::sleep(LEASE + Duration::from_secs(1));
    let lock = lock.unwrap();
    assert!(lock.is_held(), "renewal stopped in the parent");
    assert!(is_held(&client, "k"));
    assert_eq!(lock.release().block(), Ok(true));
}

/// A child must not deadlock on a mutex that another thread held at the moment of the fork.
#[test]
fn forks_under_load() {
    const LOAD_THREADS: usize = 3;
    // Each fork is another chance to catch a thread that holds a mutex.
    const FORKS: u32 = 30;

    let server = server();
    let client = client(&server);
    let started = Barrier::new(LOAD_THREADS + 1);
    let stop = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let _stop = OnDrop(|| stop.store(true, Relaxed));
        for index in 0..LOAD_THREADS {
            let client = &client;
            let started = &started;
            let stop = &stop;
            scope.spawn(move || {
                started.wait();
                let key = format!("load:{index}");
                while !stop.load(Relaxed) {
                    let lock = client.acquire(&key).wait(TIMEOUT).block().unwrap();
                    assert_eq!(lock.release().block(), Ok(true));
                }
            });
        }

        // A fork while a thread is starting can hang the child in the standard library.
        started.wait();
        for _ in 0..FORKS {
            forked(|| {
                let lock = hold(&client, "child");
                assert_eq!(lock.release().block(), Ok(true));
            });
        }
    });
}

#[test]
fn fork_in_callback_steals_no_replies() {
    // A child that still read from the parent's socket would win the race for some of the replies.
    const CALLS: u32 = 200;

    let server = server();
    let client = client(&server);

    // The child has only the callback's thread, and exits when that thread ends.
    let (tx, children) = mpsc::channel();
    let _cancel = client.inspect("k").submit(move |_| {
        // SAFETY: the child only returns from this callback.
        let process = unsafe { libc::fork() };
        assert!(process >= 0, "fork failed");
        if process > 0 {
            tx.send(process).unwrap();
        }
    });
    let child = children.recv_timeout(TIMEOUT).unwrap();

    for index in 0..CALLS {
        let (tx, answers) = mpsc::channel();
        let _cancel = client
            .acquire(format!("k{index}"))
            .submit(move |lock| tx.send(lock.is_ok()).unwrap());
        // Wait less than the 10 s of silence after which the client would reconnect and retry.
        let answer = answers.recv_timeout(Duration::from_secs(5));
        assert_eq!(answer, Ok(true), "the child consumed the reply");
    }

    assert_exits_cleanly(child);
}

#[test]
fn inherited_client_works_in_grandchild() {
    let server = server();
    let client = client(&server);

    // Each process uses the client before it forks, and again after its child has exited.
    drop(hold(&client, "k"));
    forked(|| {
        drop(hold(&client, "k"));
        forked(|| {
            drop(hold(&client, "k"));
        });
        drop(hold(&client, "k"));
    });
    drop(hold(&client, "k"));
}

#[test]
fn pending_calls_do_not_prevent_exit() {
    let server = server();
    let observer = Client::new(server.address().to_string()).unwrap();
    let held = hold(&observer, "k");

    let start = Instant::now();
    forked(|| {
        let client = client(&server);
        let kept = client.acquire("kept").keep_alive().block().unwrap();
        let waiting = client.clone();
        std::thread::spawn(move || waiting.acquire("k").block());
        let _cancel = client.acquire("k").submit(|_| {});
        eventually("two waiters", || queue_length(&client, "k") >= 2);

        // Exit with a renewed lock and two waiting calls.
        std::mem::forget(kept);
        std::process::exit(0);
    });

    assert!(start.elapsed() < TIMEOUT, "exit was blocked");
    eventually("an empty queue", || queue_length(&observer, "k") == 0);
    assert_eq!(held.release().block(), Ok(true));
}

#[test]
fn dropped_lock_is_released_before_exit() {
    // More than the 4 calls in flight up to which any caller writes its own request.
    const LOCKS: u32 = 20;

    let server = server();
    let observer = client(&server);
    // An exit with unread replies resets the connections. Without the proxy, the server would
    // discard any releases that it has received but not yet executed (Clients 12 in
    // `docs/semantics.md`).
    let proxy = Proxy::start(server.address());

    forked(|| {
        // The child exits right after the drops, and neither closes nor drops its client.
        let client = Client::new(proxy.address().to_string()).unwrap();
        let locks: Vec<_> = (0..LOCKS).map(|n| hold(&client, &n.to_string())).collect();
        drop(locks);
        std::mem::forget(client);
    });

    // The default lease of 30 s is longer than this wait (`TIMEOUT`), so expiry cannot end it.
    eventually("the releases", || {
        observer.status().block().unwrap().held == 0
    });
}

#[cfg(target_os = "linux")]
#[test]
fn child_closes_inherited_sockets() {
    use std::os::fd::BorrowedFd;

    let server = server();
    let _client = client(&server);

    let is_connected = |fd| {
        // SAFETY: only used for `getpeername`, which fails harmlessly on a closed descriptor.
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        rustix::net::getpeername(fd) == Ok(Some(server.address().into()))
    };
    forked(|| assert!(!(0..DESCRIPTOR_LIMIT).any(is_connected)));
    assert!((0..DESCRIPTOR_LIMIT).any(is_connected));
}

/// The child reuses every inherited descriptor number, as a daemon does.
#[cfg(target_os = "linux")]
#[test]
fn daemon_keeps_its_descriptors() {
    use std::io::{ErrorKind::WouldBlock, Read, Write};
    use std::os::unix::net::UnixStream;

    // Far more descriptors than the parent has open.
    const SOCKET_PAIRS: usize = 100;

    if !fairlock_test_support::can_reserve_ports() {
        return fairlock_test_support::skip("only Linux lets a child bind a reserved port");
    }

    let server = server();
    // A host name makes the child use the resolver's threads.
    let address = format!("localhost:{}", server.address().port());
    let client = Client::new(&address).unwrap();
    let reserved = fairlock::Server::free_address().unwrap();
    let lock = hold(&client, "parent");
    // The child takes its copies of these values. The parent's copies stay in the option.
    let mut inherited = Some((server, client, lock));

    forked(|| {
        let (server, client, lock) = inherited.take().unwrap();
        for fd in libc::STDERR_FILENO + 1..DESCRIPTOR_LIMIT {
            // SAFETY: the test does not use the owners again, and the library must not.
            unsafe { libc::close(fd) };
        }

        // New sockets take the free numbers. Each has one unread byte.
        let pairs: Vec<_> = (0..SOCKET_PAIRS)
            .map(|_| UnixStream::pair().unwrap())
            .collect();
        let sockets = || pairs.iter().flat_map(|(left, right)| [left, right]);
        for mut socket in sockets() {
            socket.write_all(b"x").unwrap();
        }

        // Use the library with inherited objects and with new ones.
        let builder = fairlock::Server::builder().listen(reserved.to_string());
        let own_server = builder.start_blocking().unwrap();
        for client in [client, Client::new(reserved.to_string()).unwrap()] {
            assert_eq!(hold(&client, "child").release().block(), Ok(true));
            client.close().block().unwrap();
        }
        server.reload();
        drop((server, own_server, lock));

        // The library has neither read from nor written to any of the new sockets.
        for mut socket in sockets() {
            socket.set_nonblocking(true).unwrap();
            assert_eq!(socket.read(&mut [0; 16]).unwrap(), 1);
            assert_eq!(socket.read(&mut [0]).unwrap_err().kind(), WouldBlock);
        }
    });

    let (_server, _client, lock) = inherited.unwrap();
    assert_eq!(lock.release().block(), Ok(true));
}

/// Otherwise the server could not restart, and its clients would not notice that it has stopped.
#[cfg(target_os = "linux")]
#[test]
fn child_does_not_keep_server_open() {
    use std::io::Read;
    use std::net::TcpStream;

    let directory = fairlock_test_support::TempDir::new("fork");
    let start = |address: &str| {
        let builder = fairlock::Server::builder().listen(address);
        builder.data_dir(directory.path()).start_blocking().unwrap()
    };
    let server = start("127.0.0.1:0");
    let address = server.address();
    let mut connection = TcpStream::connect(address).unwrap();
    // Connections are accepted in order, so this reply shows that `connection` was accepted.
    client(&server).status().block().unwrap();

    // The child only sleeps, for longer than the parent waits for the EOF below.
    let (mut started, child_started) = std::io::pipe().unwrap();
    // SAFETY: the child makes only async-signal-safe calls.
    let child = unsafe { libc::fork() };
    assert!(child >= 0, "fork failed");
    drop(child_started);
    if child == 0 {
        // SAFETY: as above.
        unsafe {
            libc::sleep(2 * TIMEOUT.as_secs() as u32);
            libc::_exit(0);
        }
    }

    // SAFETY: system calls with valid arguments.
    let _kill = OnDrop(|| unsafe {
        libc::kill(child, libc::SIGKILL);
        libc::waitpid(child, std::ptr::null_mut(), 0);
    });
    // The pipe closes once the child has returned from `fork`.
    assert_eq!(started.read(&mut [0]).unwrap(), 0);

    // The connection closes, and a new server can use the same address and data directory.
    server.kill().unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(connection.read(&mut [0]).unwrap(), 0);
    drop(start(&address.to_string()));
}
