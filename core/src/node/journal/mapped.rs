//! A small file that is written by copying to memory. What has been copied is the system's, as after a `write`: it
//! outlasts the process. Nothing is ever read from that memory, and no reference to it is handed out, so it cannot harm
//! the process what others do to the file.
//!
//! Where a `write` returns an error (a disk that is full or broken, a file cut short) such a copy raises `SIGBUS`. The
//! handler here puts plain memory in the place of the file and notes that, the copy runs to its end, and is an error too.
//!
//! Why this is worth unsafe code is measured in `docs/performance.md`.

#![allow(unsafe_code)]

use libc::{c_int, c_void, siginfo_t};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::ptr;
use std::sync::atomic::Ordering::{Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU32, compiler_fence};

/// How long such a file is: whole pages of every usual size.
pub(super) const BYTES: usize = 64 << 10;
const ACCESS: c_int = libc::PROT_READ | libc::PROT_WRITE;

/// Whether the handler is in place.
static ALLOWED: AtomicBool = AtomicBool::new(false);
/// One for each node of the process that has a mapping. A handler can take no lock, so they are not on the heap.
static WATCHES: [Watch; 16] = [const { Watch::free() }; 16];

/// What the handler knows of a mapping.
struct Watch {
    /// Null while it is free.
    begin: AtomicPtr<c_void>,
    failed: AtomicBool,
}

impl Watch {
    const fn free() -> Watch {
        Watch {
            begin: AtomicPtr::new(ptr::null_mut()),
            failed: AtomicBool::new(false),
        }
    }
}

/// Lets the servers of this process keep the newest part of a busy journal in a mapped file, which saves a system
/// call for each request. What a journal outlasts is the same without it.
///
/// This takes over the signal `SIGBUS`, by which the system tells that such a file cannot be written, so it is for the
/// program to call and not for a library; `fairlock serve` does. Any other `SIGBUS` ends the process. Does nothing on
/// other systems than Linux.
pub fn allow_mapped_journals() {
    if !cfg!(target_os = "linux") {
        return;
    }
    // SAFETY: zeros are an action without flags that holds back nothing, and the handler is of the form that
    // `SA_SIGINFO` asks for.
    let outcome = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle_fault as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_NODEFER;
        libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut())
    };
    ALLOWED.store(outcome == 0, SeqCst);
}

/// Whether [`allow_mapped_journals`] has had its effect.
pub(super) fn is_allowed() -> bool {
    ALLOWED.load(SeqCst)
}

/// See the [module](self).
pub(super) struct Mapped(&'static Watch);

impl Mapped {
    /// Fills an empty file with zeros and maps it. Only where that [is allowed](is_allowed).
    pub(super) fn new(mut file: &File) -> io::Result<Mapped> {
        assert!(is_allowed());
        #[cfg(test)]
        super::fake_disk::append(file, &[])?;
        file.write_all(&vec![0; BYTES])?;
        let (nowhere, file) = (ptr::null_mut(), file.as_raw_fd());
        // SAFETY: the system chooses a place where nothing else is.
        let begin = unsafe { libc::mmap(nowhere, BYTES, ACCESS, libc::MAP_SHARED, file, 0) };
        if begin == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        for watch in &WATCHES {
            let taken = watch.begin.compare_exchange(nowhere, begin, SeqCst, SeqCst);
            if taken.is_ok() {
                watch.failed.store(false, SeqCst);
                return Ok(Mapped(watch));
            }
        }
        // SAFETY: nobody else knows of it.
        unsafe { libc::munmap(begin, BYTES) };
        Err(io::Error::other("too many mapped journals in this process"))
    }

    /// Copies bytes to a place in the file. The end of the process may leave any part of them undone.
    #[inline]
    pub(super) fn write(&mut self, at: usize, bytes: &[u8]) -> io::Result<()> {
        let to = self.place(at, bytes.len());
        // SAFETY: the place is within the mapping, and `bytes` is not, since there is no reference to that.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
        self.outcome()
    }

    /// Writes a number, least byte first, as a whole or not at all: after all that was written before, and before all
    /// that follows.
    #[inline]
    pub(super) fn write_at_once(&mut self, at: usize, number: u32) -> io::Result<()> {
        let to = self.place(at, size_of::<u32>()).cast::<u32>();
        assert!(to.is_aligned());
        // SAFETY: the place is within the mapping, and aligned, and no other thread has it.
        unsafe { AtomicU32::from_ptr(to) }.store(number.to_le(), Release);
        self.outcome()
    }

    #[inline]
    fn place(&self, at: usize, length: usize) -> *mut u8 {
        assert!(at <= BYTES && length <= BYTES - at);
        self.0.begin.load(SeqCst).cast::<u8>().wrapping_add(at)
    }

    #[inline]
    fn outcome(&self) -> io::Result<()> {
        #[cfg(test)]
        super::fake_disk::copied()?;
        // A fault and a kill both interrupt this very thread, so the compiler alone could let them see another order.
        compiler_fence(SeqCst);
        match self.0.failed.load(SeqCst) {
            false => Ok(()),
            true => Err(io::Error::other("write to mapped file failed")),
        }
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        let begin = self.0.begin.swap(ptr::null_mut(), SeqCst);
        // SAFETY: the mapping is this value's, and the handler does not know of it any more.
        unsafe { libc::munmap(begin, BYTES) };
    }
}

/// Uses nothing but atomics and bare system calls.
extern "C" fn handle_fault(signal: c_int, info: *mut siginfo_t, _: *mut c_void) {
    // SAFETY: the system gives a whole `info`. It has an address where the signal comes of a fault and not of `kill`.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr().addr()) };
    for watch in &WATCHES {
        let begin = watch.begin.load(SeqCst);
        let is_within = |address: usize| address.wrapping_sub(begin.addr()) < BYTES;
        if begin.is_null() || !address.is_some_and(is_within) {
            continue;
        }
        let plain = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
        // SAFETY: only its owner touches a mapping, so that is this thread, and it is not dropped meanwhile. Nobody
        // reads what stood there.
        if unsafe { libc::mmap(begin, BYTES, ACCESS, plain, -1, 0) } == begin {
            return watch.failed.store(true, SeqCst);
        }
    }
    // SAFETY: all of these may be called in a handler.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
        // The first process of a container is not ended by that.
        libc::_exit(128 + signal);
    }
}
