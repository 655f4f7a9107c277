//! Scripted scenarios that random seeds reach too rarely, or cannot judge precisely.
//!
//! The checkers run throughout, so `?` also ends a scenario at the first violated property. The
//! requests are written by hand, in the format of `docs/protocol.md`. References such as
//! "Clustering 8" are to the rules in `docs/semantics.md`.
//!
//! Time is simulated, and every run of a scenario is the same. [`Plan::scripted`] has a
//! `failure_timeout` of 1 s and a `discovery_timeout` of 3 s, and a packet takes less than 1 ms. A
//! wait without a comment is a round margin for the step before it: typically 1 s for replication,
//! 2 to 4 s for a failover or a merge, and 5 s for a start.

mod leases;
mod merges;
mod pauses;
mod regressions;
mod restarts;
mod terms;
mod volumes;

use fairlock_engine::acl::{Credential, Permission, User};
use fairlock_engine::config::Secret;
use fairlock_engine::journal::Durability;
use fairlock_protocol::Token;
use fairlock_simulation::{Fault, Host, Plan, SECOND, Violation, World};

type Result<T = ()> = std::result::Result<T, Violation>;

/// A term that is about 17 days ahead of the simulated wall clock, which starts near 2²⁵ s. A node
/// accepts up to a year from a client (Authorization 8).
const HIGH_TERM: u32 = 35_000_000;

/// How often a test repeats a power loss. Each one keeps a random part of the unsynced data, so a
/// single one could miss a bug.
const POWER_LOSSES: u32 = 10;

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
    let ["A", _key, token] = reply.split(' ').collect::<Vec<_>>()[..] else {
        panic!("not a grant: {reply}");
    };
    let token = token.parse().expect("a number");
    Token::new(token).expect("a valid token")
}

/// Returns the lowest token of `term`. The term is in a token's upper 32 bits.
fn first_token_of(term: u32) -> Token {
    Token::new(u64::from(term) << 32).expect("a valid token")
}

/// Acquires `key` with a lease of 60 s, and waits for at most 5 s.
fn acquire(world: &mut World, node: usize) -> Result<Token> {
    Ok(token(&world.request(node, "A key 60 5")?))
}

/// Acquires `key` without waiting. Panics unless it is free.
fn acquire_free(world: &mut World, node: usize, lease_seconds: u64) -> Result<Token> {
    let reply = world.request(node, &format!("A key {lease_seconds} -"))?;
    Ok(token(&reply))
}

fn release(world: &mut World, node: usize, token: Token) -> Result<String> {
    world.request(node, &format!("R key {token}"))
}

fn renew(world: &mut World, node: usize, token: Token, seconds: u64) -> Result<String> {
    world.request(node, &format!("K key {token} {seconds}"))
}

fn current_term(world: &World, node: usize) -> u32 {
    world.node(node).expect("running").engine().term()
}

/// Returns the number of held keys in the table of `node`.
fn held_on(world: &World, node: usize) -> usize {
    world.node(node).expect("running").engine().table().held()
}

/// Returns the number of held keys on nodes 0 and 1.
fn held(world: &World) -> [usize; 2] {
    [held_on(world, 0), held_on(world, 1)]
}

/// Returns the plan of a pair whose clients must log in.
fn plan_with_users(users: Vec<User>) -> Plan {
    let mut plan = Plan::scripted(2);
    plan.config.users = Some(users);
    // A user's password does not admit a peer (Authorization 11).
    plan.config.cluster_secrets = vec![Secret::new("peers")];
    plan
}

/// Returns a user with the password `pw`.
fn user(name: &str, permissions: &[Permission]) -> User {
    let password = Credential::Password(Secret::new("pw"));
    User::new(name.to_owned(), vec![password], permissions, None)
}
