//! Steps that configure nodes, create the client, send replies and close connections.

use super::StepError::Failed;
use super::{Executor, HANDSHAKE_DELAY, Node, STEP_TIMEOUT, StepError};
use crate::pattern::Pattern;
use crate::scenario;
use crate::scenario::{CloseMode, Selector};
use crate::server::{AutoReply, Behaviour, ListenerMode};
use crate::stream::Certificates;
use std::collections::{BTreeMap, VecDeque};
use std::thread;
use std::time::Instant;

impl Executor<'_> {
    /// Creates the node if it is new, and adds `settings` to its earlier ones.
    pub(super) fn set_node(
        &mut self,
        name: &str,
        settings: &BTreeMap<String, String>,
    ) -> Result<(), StepError> {
        let node = match self.matching_nodes(name).as_slice() {
            [node] => *node,
            [_, ..] => return Err(Failed(format!("ambiguous node {name}"))),
            [] => {
                let address = self
                    .server
                    .add_node()
                    .map_err(|error| Failed(error.to_string()))?;
                self.nodes.push(Node {
                    name: name.to_owned(),
                    address,
                    settings: BTreeMap::new(),
                    accepted: 0,
                    handshakes: 0,
                    connects: VecDeque::new(),
                });
                self.nodes.len() - 1
            }
        };

        self.nodes[node].settings.extend(settings.clone());
        let behaviour = self.behaviour(node)?;
        self.server
            .configure(node, behaviour)
            .map_err(|error| Failed(format!("node {name}: {error}")))?;

        self.last = Instant::now();
        Ok(())
    }

    /// Translates a node's settings for the mock server.
    pub(super) fn behaviour(&self, node: usize) -> Result<Behaviour, StepError> {
        let node = &self.nodes[node];
        let setting = |key: &str, default: &str| {
            let value = node.settings.get(key).map_or(default, String::as_str);
            self.expand_addresses(value)
        };

        let own_address = format!("{{{}}}", node.name);
        let role = setting("role", "active");
        let cluster = node.settings.get("cluster");
        let cluster = cluster.map_or_else(String::new, |id| format!(" cluster={id:0>16}"));
        let accepting_hello = format!(
            "H 1 role={role} node={} active={} peers={} server=test{cluster}",
            self.expand_addresses(&own_address),
            setting("active", if role == "active" { &own_address } else { "-" }),
            setting("peers", &own_address),
        );

        let hello = match node.settings.get("hello").map(String::as_str) {
            Some("manual") => None,
            Some(code) => Some(format!("E H - {code} rejected by the mock server")),
            None => Some(accepting_hello),
        };

        let is_manual = |key| {
            node.settings
                .get(key)
                .is_some_and(|value| value == "manual")
        };
        let listener = match node.settings.get("listener").map(String::as_str) {
            None | Some("open") => ListenerMode::Open,
            Some("reset") => ListenerMode::Reset,
            Some("closed") => ListenerMode::Closed,
            Some(other) => return Err(Failed(format!("unknown listener mode {other}"))),
        };

        Ok(Behaviour {
            listener,
            tls: node
                .settings
                .get("tls")
                .map(|name| self.certificates().server_config(name)),
            hello,
            pings: !is_manual("pings"),
            verifications: !is_manual("verifications"),
            ignore_resets: setting("resets", "") == "ignore",
            auto_replies: self.auto_replies(&setting("auto", ""))?,
        })
    }

    fn certificates(&self) -> &Certificates {
        self.certificates.get_or_init(Certificates::new)
    }

    /// Parses a list such as `R:ok,K:ignore,A:redirect:ADDRESS`.
    pub(super) fn auto_replies(&self, text: &str) -> Result<Vec<(char, AutoReply)>, StepError> {
        let rules = text.split(',').filter(|rule| !rule.is_empty());
        rules
            .map(|rule| {
                let (opcode, reply) = rule.split_once(':').unwrap_or((rule, ""));
                let opcode = opcode
                    .chars()
                    .next()
                    .ok_or_else(|| Failed(format!("auto={text}")))?;
                let reply = match reply.split_once(':') {
                    Some(("redirect", address)) => AutoReply::Redirect(address.to_owned()),
                    Some(("error", code)) => AutoReply::Error(code.to_owned()),
                    _ if reply == "ignore" => AutoReply::Ignore,
                    _ => AutoReply::Status(reply.to_owned()),
                };
                Ok((opcode, reply))
            })
            .collect()
    }

    /// Replaces each `{name}` with that node's address.
    pub(super) fn expand_addresses(&self, text: &str) -> String {
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, name)) = rest.split_once('{') {
            out.push_str(before);
            let (name, after) = name.split_once('}').unwrap_or((name, ""));
            match self.node(name) {
                Ok(node) => out.push_str(&self.nodes[node].address.to_string()),
                Err(_) => out.push_str(name),
            }
            rest = after;
        }

        out.push_str(rest);
        out
    }

    /// Creates the client. If `wait` is set, also waits for its handshakes with `nodes`.
    pub(super) fn open(
        &mut self,
        nodes: &[String],
        options: &[String],
        wait: bool,
    ) -> Result<(), StepError> {
        let servers: Vec<String> = nodes
            .iter()
            .map(|name| self.server_address(name))
            .collect::<Result<_, _>>()?;

        // Strip the host from `localhost:a`.
        let nodes: Vec<&str> = nodes
            .iter()
            .map(|name| name.rsplit(':').next().unwrap_or(name))
            .collect();

        let mut options = options.join(" ");
        if options.contains("ca_file=") {
            let directory = self.certificates().directory().display();
            options = options.replace("ca_file=", &format!("ca_file={directory}/"));
        }
        if !options.contains("name=") {
            options.push_str(" name=conformance");
        }

        self.send_command(&format!(
            "open c servers={} {}",
            servers.join(","),
            options.trim()
        ));
        let opened = Pattern::parse("open").expect("valid pattern");
        self.expect_result("c", &opened, Instant::now() + STEP_TIMEOUT)?;

        if wait {
            self.wait_for_handshakes(&nodes)?;
        }
        Ok(())
    }

    /// Waits until the client has connected to each of `nodes` that is up.
    fn wait_for_handshakes(&mut self, nodes: &[&str]) -> Result<(), StepError> {
        // A client with a single address opens two connections to it.
        let connections_per_node = if nodes.len() == 1 { 2 } else { 1 };
        let deadline = Instant::now() + STEP_TIMEOUT + self.slack;
        let missing = |this: &Self| {
            nodes.iter().any(|name| {
                let node = this.nodes.iter().find(|node| node.name == *name);
                node.is_some_and(|node| this.is_up(node) && node.handshakes < connections_per_node)
            })
        };
        while missing(self) {
            if !self.recv_event(deadline)? {
                return Err(Failed("timed out waiting for handshakes".to_owned()));
            }
        }

        // Keep the connect events of discovered peers, because the scenario may expect them.
        for name in nodes {
            let node = self.node(name)?;
            self.nodes[node].connects.clear();
        }

        thread::sleep(HANDSHAKE_DELAY);
        self.last = Instant::now();
        Ok(())
    }

    /// Converts `a` or `localhost:a` to an address for the client.
    pub(super) fn server_address(&self, name: &str) -> Result<String, StepError> {
        match name.split_once(':') {
            None => Ok(self.nodes[self.node(name)?].address.to_string()),
            Some((host, name)) => {
                let port = self.nodes[self.node(name)?].address.port();
                Ok(format!("{host}:{port}"))
            }
        }
    }

    /// Returns whether the node accepts connections and completes handshakes automatically.
    pub(super) fn is_up(&self, node: &Node) -> bool {
        let is =
            |key: &str, value: &str| node.settings.get(key).is_some_and(|actual| actual == value);
        !is("listener", "closed")
            && !is("listener", "reset")
            && !node.settings.contains_key("hello")
    }

    pub(super) fn send(&mut self, to: &Selector, text: &str) -> Result<(), StepError> {
        let connection = self.resolve_connection(to)?;
        let text = self
            .bindings
            .substitute(&self.expand_addresses(text))
            .map_err(Failed)?;

        self.server.send(connection, &scenario::bytes(&text));
        self.last = Instant::now();
        Ok(())
    }

    pub(super) fn disconnect(&mut self, to: &Selector, mode: CloseMode) -> Result<(), StepError> {
        let connections = if to.is_wildcard() {
            self.recv_ready_events()?;
            let mut all = self.candidates(to)?;
            all.retain(|index| !self.connections[*index].closed_by_server);
            all
        } else {
            vec![self.resolve_connection(to)?]
        };

        for connection in connections {
            match mode {
                CloseMode::Close => self.server.close(connection),
                CloseMode::Reset => self.server.reset(connection),
                CloseMode::HalfClose => self.server.half_close(connection),
            }
            self.connections[connection].closed_by_server |= mode != CloseMode::HalfClose;
        }

        self.last = Instant::now();
        Ok(())
    }
}
