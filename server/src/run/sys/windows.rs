//! Runs the command in a job object, which Windows terminates when `run` exits for any reason.

use crate::exit::{self, Failure, report};
use crate::run::state::{Event, Exited, Time};
use crate::run::{MAX_POLL_TIMEOUT, io_failure, now};
use crate::sys::signal::{self, SIGCHLD, SIGINT, SIGTERM, Signal};
use crate::sys::win32_result;
use std::os::windows::io::AsRawHandle;
use std::os::windows::process::CommandExt;
use std::process::{Child, Command};
use std::sync::{Arc, OnceLock, mpsc};
use std::{io, thread};
use win32job::{ExtendedLimitInfo, Job};
use windows_sys::Win32::Foundation::{HANDLE, NTSTATUS, STATUS_CONTROL_C_EXIT};
use windows_sys::Win32::System::JobObjects::TerminateJobObject;
use windows_sys::Win32::System::Threading::CREATE_SUSPENDED;

#[link(name = "ntdll")]
unsafe extern "system" {
    /// `ResumeThread` would need the main thread's handle, which `Child` does not expose.
    fn NtResumeProcess(process: HANDLE) -> NTSTATUS;
}

pub(crate) struct Group {
    job: Arc<Job>,
    started: bool,
    /// Passes the command to the thread that waits for it.
    reaper: mpsc::SyncSender<Child>,
    status: Arc<OnceLock<Exited>>,
    watchdog: mpsc::SyncSender<Time>,
}

impl Group {
    pub(crate) fn new(deliver: impl Fn(Signal) + Clone + Send + 'static) -> Result<Group, Failure> {
        signal::subscribe(&[SIGINT, SIGTERM], deliver.clone())?;
        let mut limits = ExtendedLimitInfo::new();
        // A process may leave the job explicitly, as with `setsid` on Unix.
        limits.limit_kill_on_job_close().limit_breakaway_ok();
        let job = Job::create_with_limit_info(&limits)
            .map_err(|error| io_failure("create a job object", &error.into()))?;
        let (reaper, children) = mpsc::sync_channel(1);
        let (watchdog, deadlines) = mpsc::sync_channel(1);
        let group = Group {
            job: Arc::new(job),
            started: false,
            reaper,
            status: Arc::default(),
            watchdog,
        };
        let (job, status) = (group.job.clone(), group.status.clone());
        thread::spawn(move || watch(&job, &deadlines));
        thread::spawn(move || {
            if let Ok(child) = children.recv() {
                let _ = status.set(wait(child));
                deliver(Signal { number: SIGCHLD });
            }
        });
        Ok(group)
    }

    pub(crate) fn spawn(&mut self, mut command: Command) -> io::Result<()> {
        // Suspended, so that it cannot start a process before it is in the job.
        let mut child = command.creation_flags(CREATE_SUSPENDED).spawn()?;
        if let Err(error) = self.assign_and_resume(&child) {
            let _ = child.kill();
            return Err(error);
        }
        self.started = true;
        let _ = self.reaper.send(child);
        Ok(())
    }

    pub(crate) fn is_started(&self) -> bool {
        self.started
    }

    pub(crate) fn is_empty(&self) -> bool {
        // The query fails if the list is too long.
        self.job
            .query_process_id_list()
            .is_ok_and(|ids| ids.is_empty())
    }

    pub(crate) fn handle_signal(&mut self, signal: Signal) -> Vec<Event> {
        match signal.number {
            SIGCHLD => Vec::from_iter(self.status.get().copied().map(Event::Exited)),
            number => vec![Event::Signal(number)],
        }
    }

    /// The command shares the console, so it has already received the event.
    pub(crate) fn forward(&self, _: i32) {}

    /// Windows has no general way to ask a process to exit.
    pub(crate) fn terminate(&self) {
        self.kill();
    }

    pub(crate) fn kill(&self) {
        if let Err(error) = kill(&self.job) {
            report(format_args!("cannot terminate the command: {error}"));
        }
    }

    /// Windows has no job control.
    pub(crate) fn suspend_supervisor(&self) {}

    pub(crate) fn set_deadlines(&self, _term: Option<Time>, kill: Time) {
        let _ = self.watchdog.send(kill);
    }

    pub(crate) fn finish(self) {}

    fn assign_and_resume(&self, child: &Child) -> io::Result<()> {
        self.job.assign_process(child.as_raw_handle() as isize)?;
        // SAFETY: `child` keeps the handle open.
        match unsafe { NtResumeProcess(child.as_raw_handle()) } {
            0.. => Ok(()),
            status => Err(io::Error::other(format!(
                "resuming failed with status {status:#x}"
            ))),
        }
    }
}

/// Enforces the deadline even if the main thread is blocked, as it is when it prints to a console in
/// which text is selected.
fn watch(job: &Job, deadlines: &mpsc::Receiver<Time>) {
    let mut deadline = None;
    loop {
        let timeout = deadline.map_or(MAX_POLL_TIMEOUT, |time| now().until(time));
        match deadlines.recv_timeout(timeout.min(MAX_POLL_TIMEOUT)) {
            Ok(time) => deadline = Some(time),
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
        if deadline.take_if(|time| *time <= now()).is_some() {
            let _ = kill(job);
        }
    }
}

fn kill(job: &Job) -> io::Result<()> {
    // SAFETY: `job` keeps the handle open.
    win32_result(unsafe { TerminateJobObject(job.handle() as HANDLE, exit::LOST.into()) })
}

fn wait(mut child: Child) -> Exited {
    match child.wait().ok().and_then(|status| status.code()) {
        Some(STATUS_CONTROL_C_EXIT) => Exited::Signal(SIGINT),
        // Truncating could turn a failure into zero.
        Some(code) => Exited::Exit(u8::try_from(code).unwrap_or(u8::MAX)),
        None => Exited::Exit(exit::FAILED),
    }
}
