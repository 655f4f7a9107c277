//! Resolves node and connection names, binding them on first use.

use super::StepError::Failed;
use super::{Executor, StepError};
use crate::scenario::Selector;

/// A capitalized name is a variable, which stands for the first node that it matches.
fn is_variable(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_uppercase())
}

impl Executor<'_> {
    /// Resolves a name to exactly one node.
    pub(super) fn node(&self, name: &str) -> Result<usize, StepError> {
        match self.matching_nodes(name).as_slice() {
            [node] => Ok(*node),
            [] => Err(Failed(format!("unknown node {name}"))),
            _ => Err(Failed(format!("ambiguous node {name}"))),
        }
    }

    /// Returns the nodes that match `name`. Only an unbound variable can match several.
    pub(super) fn matching_nodes(&self, name: &str) -> Vec<usize> {
        if let Some(node) = self.variables.get(name) {
            return vec![*node];
        }

        let all = 0..self.nodes.len();
        if is_variable(name) {
            // Different variables stand for different nodes.
            let is_bound = |node: &usize| self.variables.values().any(|other| other == node);
            all.filter(|node| !is_bound(node)).collect()
        } else {
            all.filter(|node| self.nodes[*node].name == name).collect()
        }
    }

    /// Binds the names in `selector` to this connection and its node.
    pub(super) fn bind(&mut self, selector: &Selector, connection: usize) {
        self.last_connection = Some(connection);

        let state = &mut self.connections[connection];
        if let Selector::Labelled { label, .. } = selector {
            state.label.get_or_insert_with(|| label.clone());
        }
        if let Some(name) = selector.node()
            && is_variable(name)
        {
            self.variables.insert(name.to_owned(), state.node);
        }
    }

    /// Returns the connections that match `selector`. An unbound label matches unlabelled ones.
    pub(super) fn candidates(&self, selector: &Selector) -> Result<Vec<usize>, StepError> {
        let nodes = match selector {
            Selector::Node { node } | Selector::Labelled { node, .. } => self.matching_nodes(node),
            Selector::All => (0..self.nodes.len()).collect(),
            Selector::Last => {
                let Some(last) = self.last_connection else {
                    return Err(Failed("`last` used before any request".to_owned()));
                };
                return Ok(vec![last]);
            }
        };

        let on_nodes = (0..self.connections.len())
            .filter(|index| nodes.contains(&self.connections[*index].node));
        let Selector::Labelled { label, .. } = selector else {
            return Ok(on_nodes.collect());
        };

        let has_this_label = |index: &usize| self.connections[*index].label.as_ref() == Some(label);
        if let Some(index) = on_nodes.clone().find(has_this_label) {
            return Ok(vec![index]);
        }

        Ok(on_nodes
            .filter(|index| self.connections[*index].label.is_none())
            .collect())
    }

    /// Resolves `selector` to exactly one connection, binding its label if necessary.
    ///
    /// A connection that already has a label takes precedence, even for a wildcard. Otherwise,
    /// exactly one candidate must remain that the server has not closed.
    pub(super) fn resolve_connection(&mut self, selector: &Selector) -> Result<usize, StepError> {
        self.record_ready_events()?;
        if let Some(name) = selector.node() {
            // Fail if the node is unknown or ambiguous.
            self.node(name)?;
        }

        let mut candidates = self.candidates(selector)?;
        let is_labelled = |index: &&usize| self.connections[**index].label.is_some();
        if let Some(found) = candidates.iter().find(is_labelled) {
            return Ok(*found);
        }

        candidates.retain(|index| !self.connections[*index].closed_by_server);
        match candidates[..] {
            [found] => {
                self.bind(selector, found);
                Ok(found)
            }
            [] => Err(Failed(format!("no connection matches {selector}"))),
            _ => Err(Failed(format!("ambiguous connection {selector}"))),
        }
    }
}
