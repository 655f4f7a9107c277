//! Resolves node and connection names, binding them on first use.

use super::StepError::Failed;
use super::{Executor, StepError};
use crate::scenario::Selector;
use std::time::Instant;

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
        let variable = name.starts_with(|first: char| first.is_ascii_uppercase());
        let bound = |node: &usize| self.variables.values().any(|other| other == node);
        (0..self.nodes.len())
            .filter(|node| match variable {
                true => !bound(node),
                false => self.nodes[*node].name == name,
            })
            .collect()
    }

    /// Binds the names in `selector` to this connection and its node.
    pub(super) fn bind(&mut self, selector: &Selector, connection: usize) {
        self.last_connection = Some(connection);
        let state = &mut self.connections[connection];
        // `last` is a keyword, not a label.
        if selector.node.is_some() && state.label.is_none() {
            state.label.clone_from(&selector.label);
        }
        if let Some(name) = &selector.node
            && name.starts_with(|first: char| first.is_ascii_uppercase())
        {
            self.variables.insert(name.clone(), state.node);
        }
    }

    /// Returns the connections that match `selector`. An unbound label matches unlabelled ones.
    pub(super) fn candidates(&self, selector: &Selector) -> Result<Vec<usize>, StepError> {
        let nodes = match (&selector.node, &selector.label) {
            (Some(name), _) => self.matching_nodes(name),
            (None, None) => (0..self.nodes.len()).collect(),
            (None, Some(_)) => {
                let last = self.last_connection;
                return last.map_or_else(
                    || Err(Failed("`last` used before any request".to_owned())),
                    |last| Ok(vec![last]),
                );
            }
        };
        let all = (0..self.connections.len())
            .filter(|index| nodes.contains(&self.connections[*index].node));
        let Some(label) = &selector.label else {
            return Ok(all.collect());
        };
        let named = |index: &usize| self.connections[*index].label.as_ref() == Some(label);
        if let Some(index) = all.clone().find(named) {
            return Ok(vec![index]);
        }
        Ok(all
            .filter(|index| self.connections[*index].label.is_none())
            .collect())
    }

    /// Resolves `selector` to exactly one connection, binding its label if necessary.
    pub(super) fn resolve_connection(&mut self, selector: &Selector) -> Result<usize, StepError> {
        while self.recv_event(Instant::now())? {}
        if let Some(name) = &selector.node {
            self.node(name)?;
        }
        let open = |index: &usize| !self.connections[*index].closed_by_server;
        let candidates = self.candidates(selector)?;
        let named = |index: &&usize| self.connections[**index].label.is_some();
        if let Some(found) = candidates.iter().find(named) {
            return Ok(*found);
        }
        match candidates
            .into_iter()
            .filter(open)
            .collect::<Vec<_>>()
            .as_slice()
        {
            [found] => {
                let found = *found;
                self.bind(selector, found);
                Ok(found)
            }
            [] => Err(Failed(format!("no connection matches {selector}"))),
            _ => Err(Failed(format!("ambiguous connection {selector}"))),
        }
    }
}
