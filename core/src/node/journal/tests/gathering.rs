//! Goal: connections that are ready together share a write, and none hears of a change before that. Method: a node with
//! real sockets whose requests have all come before it looks, and a disk that notes at each write who has been answered.

use super::super::fake_disk::{self, Step};
use super::*;
use crate::node::serve::Serving;
use crate::node::serve::tests::{connect, run, serving_node, stream};
use crate::node::settings::Settings;
use crate::node::state::Shared;
use crate::node::{alarm::Alarm, timers};
use std::cell::RefCell;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::rc::Rc;
use std::time::{Duration, Instant};

struct Round {
    clients: Rc<Vec<TcpStream>>,
    /// For each write of the journal, how many clients had something to read before it.
    answered: Rc<RefCell<Vec<usize>>>,
    _folder: Folder,
}

impl Round {
    /// A connection for each of these requests, which are handled in this order.
    async fn of(name: &str, requests: &[impl AsRef<[u8]>]) -> Round {
        let folder = Folder::new(name);
        let Life {
            engine, journal, ..
        } = Life::new(&folder);
        let mut node = serving_node(Settings::default());
        (node.engine, node.journal) = (engine, Some(journal));
        let (mut ids, mut clients) = (Vec::new(), Vec::new());
        for request in requests {
            let (id, mut client) = connect(&mut node).await;
            client.write_all(request.as_ref()).expect("it lives");
            client.set_nonblocking(true).expect("it lives");
            let socket = stream(&mut node, id).socket_mut();
            socket.readable().await.expect("it lives");
            ids.push(id);
            clients.push(client);
        }
        let round = Round {
            clients: Rc::new(clients),
            answered: Rc::default(),
            _folder: folder,
        };
        let (clients, answered) = (round.clients.clone(), round.answered.clone());
        fake_disk::watch(move |step| {
            if let Step::Append(..) = step {
                let have_heard = clients
                    .iter()
                    .filter(|client| client.peek(&mut [0]).is_ok());
                answered.borrow_mut().push(have_heard.count());
            }
            Ok(())
        });
        let node = Shared::new(node);
        for id in ids {
            tokio::spawn(Serving::new(node.clone(), id));
        }
        tokio::spawn(timers::run(node, Alarm::new().expect("a timer")));
        round
    }

    /// The first letters of what the clients are told.
    async fn letters(&self) -> String {
        until(|| {
            self.clients
                .iter()
                .all(|client| client.peek(&mut [0]).is_ok())
        })
        .await;
        let letter = |mut client: &TcpStream| {
            let mut reply = [0; 256];
            assert_ne!(client.read(&mut reply).expect("it is there"), 0);
            char::from(reply[0])
        };
        self.clients.iter().map(letter).collect()
    }
}

async fn until(is_so: impl Fn() -> bool) {
    let begin = Instant::now();
    while !is_so() {
        assert!(begin.elapsed() < Duration::from_secs(20), "it never came");
        tokio::task::yield_now().await;
    }
}

#[test]
fn who_are_ready_together_are_answered_behind_one_write() {
    run(async {
        let round = Round::of(
            "together",
            &["A a 60 0\n", "A b 60 0\n", "A a 60 -\n", "I b\n"],
        )
        .await;
        assert_eq!(round.letters().await, "AATI");
        assert_eq!(*round.answered.borrow(), [0]);
    });
}

#[test]
fn neither_a_list_nor_a_last_word_goes_before_the_write() {
    for (request, letters) in [("L - 9\n", "Al"), ("H 9\n", "AE")] {
        run(async {
            let round = Round::of(letters, &["A a 60 0\n", request]).await;
            assert_eq!(round.letters().await, letters);
            assert_eq!(*round.answered.borrow(), [0]);
        });
    }
}

#[test]
fn the_first_of_a_crowd_do_not_wait_for_the_last() {
    run(async {
        let requests: Vec<_> = (0..40).map(|key| format!("A {key} 60 0\n")).collect();
        let round = Round::of("crowd", &requests).await;
        assert_eq!(round.letters().await, "A".repeat(40));
        assert!(matches!(round.answered.borrow()[..], [0, 1..=39]));
    });
}

#[test]
fn who_only_queues_shares_the_write_too() {
    run(async {
        let round = Round::of("queues", &["A a 60 0\n", "A a 60 0\n", "A b 60 0\n"]).await;
        until(|| round.clients[2].peek(&mut [0]).is_ok()).await;
        assert_eq!(*round.answered.borrow(), [0]);
    });
}

#[test]
fn a_hand_over_waits_for_nobody_behind_it() {
    run(async {
        let release = format!("R a {}\n", (7_u64 << 32) + 1);
        let requests = ["A a 60 0\n", "A a 60 0\n", &release, "A b 60 0\n"];
        let round = Round::of("hand-over", &requests).await;
        assert_eq!(round.letters().await, "AARA");
        assert!(matches!(round.answered.borrow()[..], [0, 1..=3]));
    });
}

#[test]
fn a_place_in_a_queue_is_written_although_nobody_hears_of_it() {
    run(async {
        let round = Round::of("unheard", &["A a 60 0\n"]).await;
        assert_eq!(round.letters().await, "A");
        (&round.clients[0])
            .write_all(b"A a 60 0\n")
            .expect("it lives");
        until(|| round.answered.borrow().len() == 2).await;
    });
}
