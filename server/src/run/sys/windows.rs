//! Runs the command in a job object, which Windows terminates when `run` exits for any reason,
//! unless [`ProcessTree::disown`] has been called.

use crate::exit;
use crate::run::watchdog::{Instruction, WatchOptions, WatchdogReport, watch};
use crate::sys::signal::{SIGINT, SIGTERM, Signal};
use std::ffi::OsString;
use std::os::windows::io::AsRawHandle;
use std::os::windows::process::CommandExt;
use std::process::{Child, Command};
use std::sync::{Arc, OnceLock, mpsc};
use std::{io, thread};
use win32job::ExtendedLimitInfo;
use windows_sys::Win32::Foundation::{HANDLE, NTSTATUS, STATUS_CONTROL_C_EXIT};
use windows_sys::Win32::System::JobObjects::TerminateJobObject;
use windows_sys::Win32::System::Threading::CREATE_SUSPENDED;

#[link(name = "ntdll")]
unsafe extern "system" {
    /// Resumes all threads of a process. The documented `ResumeThread` would need the main thread's
    /// handle, which `Child` does not expose.
    fn NtResumeProcess(process: HANDLE) -> NTSTATUS;
}

pub(crate) const FORWARDED_SIGNALS: [i32; 2] = [SIGINT, SIGTERM];

/// The supervisor's handle to the watchdog thread.
pub(crate) struct Watchdog(mpsc::SyncSender<Instruction>);

impl Watchdog {
    pub(in crate::run) fn start(
        arguments: &[OsString],
        environment: &[(&str, OsString)],
        options: WatchOptions,
        report: impl Fn(WatchdogReport) + Send + 'static,
    ) -> io::Result<Watchdog> {
        let mut command = Command::new(&arguments[0]);
        command
            .args(&arguments[1..])
            .envs(environment.iter().cloned());

        let (sender, instructions) = mpsc::sync_channel(1);
        let exits = sender.clone();
        thread::Builder::new().spawn(move || {
            let end = watch(
                options,
                || ProcessTree::spawn(command, exits),
                &instructions,
                &report,
            );
            report(WatchdogReport::Ended(end));
        })?;
        Ok(Watchdog(sender))
    }

    pub(in crate::run) fn send(&self, instruction: Instruction) {
        let _ = self.0.send(instruction);
    }
}

/// The watchdog's handle to the job.
pub(crate) struct ProcessTree {
    job: win32job::Job,
    id: u32,
    exit_code: Arc<OnceLock<u8>>,
}

impl ProcessTree {
    /// Starts the command in a new job object. `exits` receives [`Instruction::Poll`] when the
    /// command exits.
    fn spawn(
        mut command: Command,
        exits: mpsc::SyncSender<Instruction>,
    ) -> io::Result<ProcessTree> {
        let mut limits = ExtendedLimitInfo::new();
        // A process may leave the job explicitly, as with `setsid` on Unix.
        limits.limit_kill_on_job_close().limit_breakaway_ok();
        let job = win32job::Job::create_with_limit_info(&limits)?;

        // Start the command suspended, so that it cannot spawn a process before it is in the job.
        let mut child = command.creation_flags(CREATE_SUSPENDED).spawn()?;
        if let Err(error) = assign_and_resume(&job, &child) {
            let _ = child.kill();
            return Err(error);
        }

        let tree = ProcessTree {
            job,
            id: child.id(),
            exit_code: Arc::default(),
        };
        let exit_code = tree.exit_code.clone();
        thread::Builder::new().spawn(move || {
            let _ = exit_code.set(wait(child));
            let _ = exits.send(Instruction::Poll);
        })?;

        Ok(tree)
    }

    pub(crate) fn id(&self) -> u32 {
        self.id
    }

    /// Returns `None`, because a job object ends its processes whichever user they belong to.
    pub(crate) fn refused(&self) -> Option<u32> {
        None
    }

    pub(crate) fn try_wait(&mut self) -> Option<u8> {
        self.exit_code.get().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        // The query fails if the job has too many processes to list, so an error means not empty.
        self.job
            .query_process_id_list()
            .is_ok_and(|ids| ids.is_empty())
    }

    /// Forwards nothing. The command shares the console, so it has already received the event.
    pub(crate) fn forward(&self, _: Signal) -> bool {
        false
    }

    pub(crate) fn forward_to_rest(&self, _: Signal) {}

    /// Kills the job, because Windows has no general way to ask a process to exit.
    pub(crate) fn terminate(&self) {
        self.kill();
    }

    pub(crate) fn kill(&self) {
        // SAFETY: `self.job` keeps the handle open.
        unsafe { TerminateJobObject(self.job.handle() as HANDLE, exit::LOST.into()) };
    }

    /// Removes the kill-on-close limit, so that the remaining processes outlive `run`.
    pub(crate) fn disown(self) {
        let mut limits = ExtendedLimitInfo::new();
        limits.limit_breakaway_ok();
        let _ = self.job.set_extended_limit_info(&limits);
    }
}

fn assign_and_resume(job: &win32job::Job, child: &Child) -> io::Result<()> {
    job.assign_process(child.as_raw_handle() as isize)?;
    // SAFETY: `child` keeps the handle open.
    match unsafe { NtResumeProcess(child.as_raw_handle()) } {
        0.. => Ok(()),
        status => Err(io::Error::other(format!(
            "resuming failed with status {status:#x}"
        ))),
    }
}

fn wait(mut child: Child) -> u8 {
    match child.wait().ok().and_then(|status| status.code()) {
        Some(STATUS_CONTROL_C_EXIT) => exit::signal_code(SIGINT),
        // Saturate, because truncating a code such as 256 would turn a failure into success.
        Some(code) => u8::try_from(code).unwrap_or(u8::MAX),
        None => exit::FAILED,
    }
}
