//! FIFO order of grants.

use fairlock_test_support::{Node, RawClient, token, until, until_waiting};
use std::thread;

/// Returns a fixed pseudorandom permutation of `0..count`.
fn shuffled(count: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    let mut state = 0x9E37_79B9_7F4A_7C15_u64;
    for index in (1..count).rev() {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        order.swap(index, (state >> 33) as usize % (index + 1));
    }
    order
}

#[test]
fn grants_in_arrival_order() {
    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    let mut held = holder.acquire("A k 60 5");
    let mut clients: Vec<RawClient> = (0..60).map(|_| node.connect()).collect();
    let order = shuffled(clients.len());
    for (count, index) in order.iter().enumerate() {
        clients[*index].send_line("A k 60 0");
        until_waiting(&mut holder, "k", count + 1);
    }
    // The tokens reveal the order of the grants.
    let waiting: Vec<_> = clients
        .into_iter()
        .map(|mut client| {
            thread::spawn(move || {
                let token = token(&client.read_line());
                assert_eq!(client.request(&format!("R k {token}")), "R k ok");
                token
            })
        })
        .collect();
    assert_eq!(holder.request(&format!("R k {held}")), "R k ok");
    let tokens: Vec<u64> = waiting
        .into_iter()
        .map(|thread| thread.join().expect("served"))
        .collect();
    for index in order {
        held += 1;
        assert_eq!(tokens[index], held);
    }
}

#[test]
fn try_acquire_cannot_jump_queue() {
    let node = Node::ephemeral(&[]);
    let address = node.address();
    let mut holder = node.connect();
    let mut waiter = node.connect();
    let mut current = holder.acquire("A k 60 5");
    // The key always has a holder or a waiter, so these attempts must all fail.
    let bargers: Vec<_> = (0..3)
        .map(|_| {
            thread::spawn(move || {
                let mut client = RawClient::connect(address);
                let mut attempts = 0_u64;
                loop {
                    if client.request("A k 60 -") != "T k" {
                        panic!("a try-acquire jumped the queue");
                    }
                    attempts += 1;
                    if client.request("I end").starts_with("I end held") {
                        return attempts;
                    }
                }
            })
        })
        .collect();
    for _ in 0..2000 {
        waiter.send_line("A k 60 0");
        until_waiting(&mut holder, "k", 1);
        assert_eq!(holder.request(&format!("R k {current}")), "R k ok");
        current = token(&waiter.read_line());
        std::mem::swap(&mut holder, &mut waiter);
    }
    holder.acquire("A end 60 5");
    let attempts: u64 = bargers
        .into_iter()
        .map(|thread| thread.join().expect("barging thread"))
        .sum();
    println!("{attempts} barging attempts");
    assert!(attempts > 0);
}

#[test]
fn skips_disconnected_waiters() {
    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    let held = holder.acquire("A k 60 5");
    let dead: Vec<RawClient> = (0..500)
        .map(|number| {
            // Waiters with a client ID keep their position for `reconnect_grace`.
            let mut client = node.connect();
            if number % 2 == 0 {
                client.request(&format!("H 1 id={number:032x}"));
            }
            client.send_line("A k 60 0 #1");
            client
        })
        .collect();
    until_waiting(&mut holder, "k", dead.len());
    let mut alive = node.connect();
    alive.send_line("A k 60 0");
    until_waiting(&mut holder, "k", dead.len() + 1);
    drop(dead);
    until(&mut holder, "S", |reply| reply.contains(" connections=2 "));
    assert_eq!(holder.request(&format!("R k {held}")), "R k ok");
    // Consecutive tokens show that no disconnected waiter was granted.
    assert_eq!(token(&alive.read_line()), held + 1);
}
