//! Replaces the Raft thread in a build without the `raft` feature.

use super::accepts::AcceptHistory;
use super::connection::ServerStream;
use super::error::{ServerError, SettingError};
use super::settings::Settings;
use crate::net::Dialer;
use crate::net::tls::Acceptor;
use fairlock_engine::raft::{RaftEvent, RaftRequest};
use fairlock_engine::secret::Secret;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// Has no values, because [`RaftThread::spawn`] always fails.
pub(super) enum RaftThread {}

impl RaftThread {
    pub(super) fn spawn(
        _: &Settings,
        _: Arc<Dialer>,
        _: Option<Secret>,
        _: Arc<AcceptHistory>,
        _: Option<Arc<Acceptor>>,
    ) -> Result<Self, ServerError> {
        let expected = "not included in this build; use `fairlock serve`, or the `raft` feature";
        Err(SettingError::new("cluster_mode", "raft", expected).into())
    }

    pub(super) fn submit(&self, _: RaftRequest) {
        match *self {}
    }

    pub(super) fn accept(&self, _: Pin<Box<dyn ServerStream>>) {
        match *self {}
    }

    pub(super) fn check_dial(&self, _: &str) {
        match *self {}
    }

    pub(super) fn set_secret(&self, _: Option<Secret>, _: bool) {
        match *self {}
    }

    pub(super) fn poll_event(
        &mut self,
        _: &mut Context<'_>,
    ) -> Poll<Result<RaftEvent, ServerError>> {
        match *self {}
    }
}
