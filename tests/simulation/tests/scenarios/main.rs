//! Scripted scenarios that random seeds reach too rarely, or cannot judge precisely.
//!
//! The checkers run throughout, so `?` also ends a scenario at the first violated property. The
//! requests are written by hand, in the format of `docs/protocol.md`.

mod leases;
mod merges;
mod pauses;
mod regressions;
mod restarts;
mod terms;

use fairlock_engine::acl::{Credential, Permission, User};
use fairlock_engine::config::Secret;
use fairlock_engine::journal::Durability;
use fairlock_protocol::Token;
use fairlock_simulation::{Fault, Host, Plan, SECOND, Violation, World};

type Result<T = ()> = std::result::Result<T, Violation>;

/// A term ahead of the wall clock.
const HIGH_TERM: u32 = 35_000_000;

/// Starts a cluster, and waits until node 0 serves.
fn start(plan: Plan) -> Result<World> {
    let mut world = World::new(plan, 0);
    world.run_for(5 * SECOND)?;
    assert_eq!(world.serving(), [0]);
    Ok(world)
}

fn pair() -> Result<World> {
    start(Plan::scripted(2))
}

/// Starts a cluster whose nodes fsync each grant and renewal before they reply.
fn with_journal_sync(nodes: usize) -> Result<World> {
    let mut plan = Plan::scripted(nodes);
    plan.journal.durability = Durability::Fsync;
    start(plan)
}

/// Cuts both directions of the link between two nodes.
fn cut_link(world: &mut World, a: usize, b: usize) {
    world.inject(Fault::Cut(Host::Node(a), Host::Node(b)));
    world.inject(Fault::Cut(Host::Node(b), Host::Node(a)));
}

fn heal_link(world: &mut World, a: usize, b: usize) {
    world.inject(Fault::HealLink(Host::Node(a), Host::Node(b)));
    world.inject(Fault::HealLink(Host::Node(b), Host::Node(a)));
}

fn isolate(world: &mut World, node: usize, others: impl IntoIterator<Item = usize>) {
    for other in others {
        cut_link(world, node, other);
    }
}

/// Causes a split brain between nodes 0 and 1.
fn split(world: &mut World) -> Result {
    cut_link(world, 0, 1);
    world.run_for(3 * SECOND)?;
    assert_eq!(world.serving(), [0, 1]);
    Ok(())
}

/// Heals all links, and waits until only node 0 serves.
fn heal(world: &mut World) -> Result {
    world.inject(Fault::Heal);
    world.run_for(3 * SECOND)?;
    assert_eq!(world.serving(), [0]);
    Ok(())
}

/// Returns the token of a grant. Panics on any other reply.
fn token(reply: &str) -> Token {
    let token = reply
        .strip_prefix("A ")
        .and_then(|fields| Token::new(fields.split_once(' ')?.1.parse().ok()?));
    token.unwrap_or_else(|| panic!("not a grant: {reply}"))
}

/// Acquires `key` with a lease of 60 s, and waits for at most 5 s.
fn acquire(world: &mut World, node: usize) -> Result<Token> {
    Ok(token(&world.request(node, "A key 60 5")?))
}

fn release(world: &mut World, node: usize, token: Token) -> Result<String> {
    world.request(node, &format!("R key {token}"))
}

fn renew(world: &mut World, node: usize, token: Token, seconds: u32) -> Result<String> {
    world.request(node, &format!("K key {token} {seconds}"))
}

fn current_term(world: &World, node: usize) -> u32 {
    world.node(node).expect("running").engine().term()
}

/// Returns the number of grants in the table of `node`.
fn held_on(world: &World, node: usize) -> usize {
    world.node(node).expect("running").engine().table().held()
}

/// Returns the number of grants on nodes 0 and 1.
fn held(world: &World) -> [usize; 2] {
    [held_on(world, 0), held_on(world, 1)]
}

/// Returns a user with the password `pw`.
fn user(name: &str, permissions: &[Permission]) -> User {
    let password = Credential::Password(Secret::new("pw"));
    User::new(name.to_owned(), vec![password], permissions, None)
}
