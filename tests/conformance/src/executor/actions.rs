//! Steps that configure nodes, create the client, send replies and close connections.

use super::StepError::Failed;
use super::{Executor, HANDSHAKE_DELAY, Node, STEP_TIMEOUT, StepError};
use crate::pattern::Pattern;
use crate::scenario;
use crate::scenario::{CloseMode, Selector};
use crate::server::{AutoReply, AutoRule, Behaviour, ListenerMode, RelayTarget};
use crate::stream::Certificates;
use std::collections::{BTreeMap, VecDeque};
use std::thread;
use std::time::Instant;

/// The operation under which the driver reports the result of `open`.
const OPEN_OP: &str = "c";

impl Node {
    fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// Returns whether the node accepts connections and completes handshakes automatically.
    fn is_up(&self) -> bool {
        let accepts = !matches!(self.setting("listener"), Some("closed" | "reset"));
        accepts && self.setting("hello").is_none()
    }
}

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
            [] => self.add_node(name)?,
        };

        self.nodes[node].settings.extend(settings.clone());
        let behaviour = self.behaviour(node)?;
        self.server
            .configure(node, behaviour)
            .map_err(|error| Failed(format!("node {name}: {error}")))?;

        self.last_step_at = Instant::now();
        Ok(())
    }

    /// Creates a node without settings, and returns its index.
    fn add_node(&mut self, name: &str) -> Result<usize, StepError> {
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
        Ok(self.nodes.len() - 1)
    }

    /// Translates a node's settings for the mock server.
    fn behaviour(&self, node: usize) -> Result<Behaviour, StepError> {
        let node = &self.nodes[node];

        let listener = match node.setting("listener") {
            None | Some("open") => ListenerMode::Open,
            Some("reset") => ListenerMode::Reset,
            Some("closed") => ListenerMode::Closed,
            Some(other) => return Err(Failed(format!("unknown listener mode {other}"))),
        };
        let tls = node
            .setting("tls")
            .map(|name| self.certificates().server_config(name));

        let hello = match node.setting("hello") {
            Some("manual") => None,
            Some(code) => Some(format!("E H - {code} rejected by the mock server")),
            None => Some(self.accepting_hello(node)),
        };
        let relay = node.setting("relay").map(|name| self.relay_target(name));
        let auto = self.expand_addresses(node.setting("auto").unwrap_or_default());

        Ok(Behaviour {
            listener,
            tls,
            hello,
            relay: relay.transpose()?,
            pings: node.setting("pings") != Some("manual"),
            verifications: node.setting("verifications") != Some("manual"),
            ignore_resets: node.setting("resets") == Some("ignore"),
            auto_replies: parse_auto_replies(&auto)?,
        })
    }

    fn relay_target(&self, name: &str) -> Result<RelayTarget, StepError> {
        let node = &self.nodes[self.node(name)?];
        Ok(RelayTarget {
            field: format!("relay={}", node.address),
            hello: self.accepting_hello(node),
        })
    }

    /// Returns the reply that accepts a handshake. By default, it describes a single active node.
    fn accepting_hello(&self, node: &Node) -> String {
        let address = node.address.to_string();
        let role = node.setting("role").unwrap_or("active");
        let default_active = if role == "active" {
            address.as_str()
        } else {
            "-"
        };
        let active = node.setting("active").unwrap_or(default_active);
        let peers = node.setting("peers").unwrap_or(&address);

        // A cluster ID has 16 hexadecimal digits, and scenarios omit the leading zeros.
        let cluster = match node.setting("cluster") {
            Some(id) => format!(" cluster={id:0>16}"),
            None => String::new(),
        };

        self.expand_addresses(&format!(
            "H 1 role={role} node={address} active={active} peers={peers} \
             server=test{cluster} chains=1"
        ))
    }

    fn certificates(&self) -> &Certificates {
        self.certificates.get_or_init(Certificates::new)
    }

    /// Replaces each `{name}` with that node's address, or with `name` if it is not a node.
    fn expand_addresses(&self, text: &str) -> String {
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

        let servers = servers.join(",");
        let options = self.client_options(options);
        self.send_command(&format!("open {OPEN_OP} servers={servers} {options}"));

        let opened = Pattern::parse("open").expect("valid pattern");
        self.expect_result(OPEN_OP, &opened, Instant::now() + STEP_TIMEOUT)?;

        if wait {
            // Strip the host from `localhost:a`.
            let names: Vec<&str> = nodes
                .iter()
                .map(|name| name.rsplit(':').next().unwrap_or(name))
                .collect();
            self.wait_for_handshakes(&names)?;
        }
        Ok(())
    }

    /// Completes the path of `ca_file=`, and supplies a default for `name=`.
    fn client_options(&self, options: &[String]) -> String {
        let mut options = options.join(" ");
        if options.contains("ca_file=") {
            let directory = self.certificates().directory().display();
            options = options.replace("ca_file=", &format!("ca_file={directory}/"));
        }
        if !options.contains("name=") {
            options.push_str(" name=conformance");
        }
        options.trim().to_owned()
    }

    /// Waits until the client has connected to each of `nodes` that is up.
    fn wait_for_handshakes(&mut self, nodes: &[&str]) -> Result<(), StepError> {
        let deadline = Instant::now() + STEP_TIMEOUT + self.slack;
        while !self.has_all_handshakes(nodes) {
            let Some(event) = self.recv_event(deadline)? else {
                return Err(Failed("timed out waiting for handshakes".to_owned()));
            };
            self.record_event(event)?;
        }

        // Consume these connections. Those to discovered peers stay queued, because the scenario
        // may expect them.
        for name in nodes {
            let node = self.node(name)?;
            self.nodes[node].connects.clear();
        }

        thread::sleep(HANDSHAKE_DELAY);
        self.last_step_at = Instant::now();
        Ok(())
    }

    fn has_all_handshakes(&self, names: &[&str]) -> bool {
        // A client with a single address opens two connections to it.
        let connections_per_node = if names.len() == 1 { 2 } else { 1 };
        self.nodes
            .iter()
            .filter(|node| names.contains(&node.name.as_str()) && node.is_up())
            .all(|node| node.handshakes >= connections_per_node)
    }

    /// Converts `a` or `localhost:a` to an address for the client.
    fn server_address(&self, name: &str) -> Result<String, StepError> {
        match name.split_once(':') {
            None => Ok(self.nodes[self.node(name)?].address.to_string()),
            Some((host, name)) => {
                let port = self.nodes[self.node(name)?].address.port();
                Ok(format!("{host}:{port}"))
            }
        }
    }

    /// Sends `text`, after replacing its node names and tag variables.
    pub(super) fn send(&mut self, to: &Selector, text: &str) -> Result<(), StepError> {
        let connection = self.resolve_connection(to)?;
        let text = self
            .bindings
            .substitute(&self.expand_addresses(text))
            .map_err(Failed)?;

        self.server.send(connection, &scenario::to_bytes(&text));
        self.last_step_at = Instant::now();
        Ok(())
    }

    /// Closes one connection, or for a wildcard all those that the server has not closed yet.
    pub(super) fn disconnect(&mut self, to: &Selector, mode: CloseMode) -> Result<(), StepError> {
        let connections = if to.is_wildcard() {
            self.record_ready_events()?;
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

            // After a half-close, the scenario still sees the client disconnect.
            if mode != CloseMode::HalfClose {
                self.connections[connection].closed_by_server = true;
            }
        }

        self.last_step_at = Instant::now();
        Ok(())
    }
}

/// Parses a list such as `R:ok,K:ignore,A:redirect:ADDRESS`.
fn parse_auto_replies(text: &str) -> Result<Vec<AutoRule>, StepError> {
    let mut rules = Vec::new();
    for rule in text.split(',').filter(|rule| !rule.is_empty()) {
        let (opcode, reply) = rule.split_once(':').unwrap_or((rule, ""));
        let Some(opcode) = opcode.chars().next() else {
            return Err(Failed(format!("missing opcode in auto={text}")));
        };

        let reply = match reply.split_once(':') {
            Some(("redirect", address)) => AutoReply::Redirect(address.to_owned()),
            Some(("error", code)) => AutoReply::Error(code.to_owned()),
            _ if reply == "ignore" => AutoReply::Ignore,
            _ => AutoReply::Status(reply.to_owned()),
        };
        rules.push(AutoRule { opcode, reply });
    }
    Ok(rules)
}
