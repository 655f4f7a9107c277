//! End-to-end tests of the `fairlock` binary.

mod admin_api;
mod arguments;
mod benchmark;
mod cluster;
mod commands;
mod data_dir;
mod demo;
#[cfg(target_os = "linux")]
mod evict;
#[cfg_attr(not(target_os = "linux"), allow(dead_code))]
mod exit;
mod guide;
mod hash_secret;
mod health;
mod hold_times;
#[cfg(target_os = "linux")]
mod job_control;
mod modes;
#[cfg(target_os = "linux")]
mod run;
#[cfg(target_os = "linux")]
mod run_lost;
mod secrets;
mod security_guide;
mod serve;
mod serve_check;
mod startup_errors;
mod status;
#[cfg_attr(not(target_os = "linux"), allow(dead_code))]
mod support;
mod tls;
mod users;
mod waits;

#[cfg(not(target_os = "linux"))]
#[test]
#[ignore = "needs /proc, subreapers and util-linux; tests/packaging/smoke tests `run` here"]
fn run_and_job_control() {}
