//! End-to-end tests of the `fairlock` binary.

mod admin_api;
mod arguments;
mod bench_and_demo;
mod cluster;
mod commands;
mod guide;
mod job_control;
mod modes;
mod options;
mod run;
mod run_lost;
mod secrets;
mod security_guide;
mod serve;
mod startup_errors;
mod support;
mod tls;
mod users;
mod waits;
