//! `fairlock member`: lists and changes the members of a cluster in Raft mode.

use super::{RECOVER_HINT, json};
use crate::arguments::{MemberAction, MemberArgs};
use crate::exit::{self, Failure};
use crate::text::{self, TextTable};
use fairlock::__internal::Block;
use fairlock::{Client, Member, MemberHealth, MemberRole};
use std::io;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a failed command waits for the status that may explain the failure.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long `add` waits for a learner that is unreachable or isolated.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn member(arguments: &MemberArgs) -> Result<u8, Failure> {
    let client = arguments.connection.client()?;
    execute(&client, arguments).map_err(|mut failure| {
        if failure.code == exit::UNREACHABLE && lacks_leader(&client) {
            failure.message = format!("{}; {RECOVER_HINT}", failure.message);
        }
        failure
    })
}

/// Returns whether a Raft node is reachable, but knows no leader.
fn lacks_leader(client: &Client) -> bool {
    // A callback that refuses to continue turns the interval into a timeout.
    let status = client
        .status()
        .block_interruptible(STATUS_TIMEOUT, || false);
    status.is_ok_and(|status| status.voters.is_some() && status.active.is_none())
}

fn execute(client: &Client, arguments: &MemberArgs) -> Result<u8, Failure> {
    let members = match (arguments.action, &arguments.address) {
        (MemberAction::List, None) => client.members().block()?,
        (MemberAction::Add, Some(address)) => add(client, address)?,
        (MemberAction::Remove, Some(address)) => remove(client, address)?,
        _ => {
            return Err(Failure::usage(
                "expected `list`, `add HOST:PORT` or `remove HOST:PORT`",
            ));
        }
    };

    let mut out = io::stdout().lock();
    if arguments.json {
        let members = members.into_iter().map(json::MemberJson::from).collect();
        json::print(&mut out, &json::MembersJson { members })?;
        return Ok(exit::OK);
    }

    let mut table = TextTable::new(["ADDRESS", "ID", "ROLE", "HEALTH", ">LAG"]);
    for member in members {
        table.push([
            text::escape(member.address.as_bytes()),
            member.id.to_string(),
            member.role.to_string(),
            member.health.to_string(),
            member.lag.to_string(),
        ]);
    }
    table.write(&mut out)?;
    Ok(exit::OK)
}

/// Removes a member, and returns the remaining ones. The request is idempotent, so it would succeed
/// for a mistyped address. This therefore checks the address against the member list first.
fn remove(client: &Client, address: &str) -> Result<Vec<Member>, Failure> {
    let members = client.members().block()?;
    if members.iter().all(|member| member.address != address) {
        let message =
            format!("{address} is not a member; use an ADDRESS from `fairlock member list`");
        return Err(Failure::new(exit::REFUSED, message));
    }
    Ok(client.remove_member(address).block()?)
}

/// Adds a node as a learner, waits until it is no longer one, and returns the members. Normally the
/// node is then a voter, but the wait also ends if it is removed in the meantime.
///
/// A learner that is catching up can take any time. The wait fails if the learner is unhealthy for
/// [`LEARNER_TIMEOUT`].
fn add(client: &Client, address: &str) -> Result<Vec<Member>, Failure> {
    let mut members = client.add_member(address).block()?;
    let mut last_healthy_at = Instant::now();
    let is_learner =
        |member: &&Member| member.address == address && member.role == MemberRole::Learner;

    while let Some(learner) = members.iter().find(is_learner) {
        let health = learner.health;
        if matches!(health, MemberHealth::Synced | MemberHealth::Lagging) {
            last_healthy_at = Instant::now();
        } else if last_healthy_at.elapsed() > LEARNER_TIMEOUT {
            let message = format!(
                "{address} is {health}, and stays a learner until it recovers; check its log"
            );
            return Err(Failure::other(message));
        }

        std::thread::sleep(POLL_INTERVAL);
        members = client.members().block()?;
    }
    Ok(members)
}
