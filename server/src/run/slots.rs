//! Acquires one of the numbered slots of `run --slots N KEY`.
//!
//! A permit of the semaphore `KEY` orders the callers, and admits N of them. Each of those then
//! locks the first free key of `KEY:slot:0` to `KEY:slot:N-1`. Only that lock keeps the numbers
//! distinct, so its token is the one that can fence the slot.

use crate::arguments::{LockOptions, ModeOptions, Renewal, RunArgs};
use crate::text;
use crate::values::{self, KeyArg};
use fairlock::__internal::ErrorExt;
use fairlock::__internal::protocol::Wait;
use fairlock::{Acquire, CancelHandle, Client, Error, ErrorKind, Lock};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

/// A slot, and the two grants that hold it.
pub(super) struct Slot {
    pub(super) number: usize,
    pub(super) key: KeyArg,
    pub(super) lock: Lock,
    pub(super) permit: Lock,
}

/// Returns the keys of `count` slots, or an error if they would be too long.
pub(super) fn slot_keys(key: &KeyArg, count: u32) -> Result<Vec<KeyArg>, String> {
    let slot_key = |number| {
        let mut text = key.os_str().to_owned();
        text.push(format!(":slot:{number}"));
        values::key(&text).map_err(|error| format!("with `:slot:{number}` appended, the {error}"))
    };
    (0..count).map(slot_key).collect()
}

/// The outcome of one of several requests, and its position among them.
type Completion = (usize, Result<Option<Lock>, Error>);

enum SearchEvent {
    Completed(Completion),
    Cancel,
}

/// The search for a slot, which takes several requests, and so runs on a thread of its own.
pub(super) struct SlotSearch {
    client: Client,
    key: KeyArg,
    slot_keys: Vec<KeyArg>,
    options: LockOptions,
    /// The mode of the permit.
    mode: ModeOptions,
    renewal: Renewal,
    release_after_disconnect: Option<Duration>,
    started: Instant,
    sender: mpsc::Sender<SearchEvent>,
    events: mpsc::Receiver<SearchEvent>,
}

impl SlotSearch {
    pub(super) fn new(client: &Client, arguments: &RunArgs, slot_keys: Vec<KeyArg>) -> Self {
        let (sender, events) = mpsc::channel();
        Self {
            client: client.clone(),
            key: arguments.key.clone(),
            slot_keys,
            options: arguments.acquire.clone(),
            mode: arguments.mode.clone(),
            renewal: arguments.renewal(),
            release_after_disconnect: arguments.disconnect.release_after_disconnect,
            started: Instant::now(),
            sender,
            events,
        }
    }

    /// Starts the search, and returns a function that cancels it. `done` is called in any case.
    pub(super) fn start(
        self,
        done: impl FnOnce(Result<Slot, Error>) + Send + 'static,
    ) -> io::Result<impl Fn()> {
        let sender = self.sender.clone();
        thread::Builder::new().spawn(move || done(self.acquire()))?;

        Ok(move || {
            // The search may have ended.
            let _ = sender.send(SearchEvent::Cancel);
        })
    }

    fn acquire(&self) -> Result<Slot, Error> {
        let request = self.options.limit_wait(self.permit_request());
        let (_, permit) = self.wait_for_first([request])?;

        match self.lock_slot() {
            Ok((number, lock)) => Ok(Slot {
                number,
                key: self.slot_keys[number].clone(),
                lock,
                permit,
            }),
            Err(error) => {
                permit.discard();
                Err(error)
            }
        }
    }

    /// Locks the free slot with the lowest number, or else the first that becomes free.
    fn lock_slot(&self) -> Result<(usize, Lock), Error> {
        for (number, key) in self.slot_keys.iter().enumerate() {
            let request = self.slot_request(self.client.try_acquire(key.bytes()));
            if let Some((_, lock)) = self.race([request])? {
                return Ok((number, lock));
            }
        }

        // A slot is held without a permit, as by a dead holder whose permit has expired first.
        // Queue for every slot, because later callers would overtake one that polls.
        let deadline = match self.options.wait() {
            Wait::No => return Err(self.timeout_error()),
            Wait::For(time) => Some(self.started + time.duration()),
            Wait::Forever => None,
        };
        let requests = self.slot_keys.iter().map(|key| {
            let request = self.slot_request(self.client.acquire(key.bytes()));
            match deadline {
                Some(deadline) => request.deadline(deadline),
                None => request,
            }
        });

        self.wait_for_first(requests)
            .map_err(|error| match error.kind() {
                ErrorKind::WaitTimeout => self.timeout_error(),
                _ => error,
            })
    }

    /// The permit is renewed without a limit, or a wait for the slot would shorten the job's time.
    fn permit_request(&self) -> Acquire {
        let renewal = match self.renewal {
            Renewal::For(_) => Renewal::Unlimited,
            other => other,
        };
        self.configure(self.client.acquire(self.key.bytes()), &self.mode, renewal)
    }

    fn slot_request<T: Send + 'static>(&self, request: Acquire<T>) -> Acquire<T> {
        let exclusive = ModeOptions::default();
        self.configure(request, &exclusive, self.renewal)
    }

    fn configure<T: Send + 'static>(
        &self,
        request: Acquire<T>,
        mode: &ModeOptions,
        renewal: Renewal,
    ) -> Acquire<T> {
        let request = request.value(self.mode.value.as_deref().unwrap_or_default());
        self.options
            .configure(request, mode, renewal, self.release_after_disconnect)
    }

    /// Like [`Self::race`], for requests that either acquire their lock or fail.
    fn wait_for_first(
        &self,
        requests: impl IntoIterator<Item = Acquire>,
    ) -> Result<(usize, Lock), Error> {
        Ok(self.race(requests)?.expect("only a try returns no lock"))
    }

    /// Submits the requests, and returns the outcome and the position of the first that completes.
    /// The others are cancelled.
    fn race<T: Into<Option<Lock>> + Send + 'static>(
        &self,
        requests: impl IntoIterator<Item = Acquire<T>>,
    ) -> Result<Option<(usize, Lock)>, Error> {
        let is_decided = Arc::new(AtomicBool::new(false));
        let submit = |(position, request): (usize, Acquire<T>)| {
            let is_decided = Arc::clone(&is_decided);
            let sender = self.sender.clone();
            request.submit(move |result| {
                let result = result.map(T::into);
                if !is_decided.swap(true, Ordering::Relaxed) {
                    let _ = sender.send(SearchEvent::Completed((position, result)));
                } else if let Ok(Some(surplus)) = result {
                    surplus.discard();
                }
            })
        };
        let pending: Vec<_> = requests.into_iter().enumerate().map(submit).collect();

        // A cancelled request completes too, possibly with a grant that must be discarded.
        let mut is_cancelled = false;
        let (position, result) = loop {
            let event = self.events.recv().expect("the search has a sender");
            pending.iter().for_each(CancelHandle::cancel);
            match event {
                SearchEvent::Completed(completion) => break completion,
                SearchEvent::Cancel => is_cancelled = true,
            }
        };

        let lock = result?;
        if is_cancelled {
            lock.iter().for_each(Lock::discard);
            return Err(Error::new(ErrorKind::Cancelled, "cancelled"));
        }
        Ok(lock.map(|lock| (position, lock)))
    }

    fn timeout_error(&self) -> Error {
        let key = text::key(self.key.bytes());
        let message = format!("timed out waiting for a slot of {key}: every slot is held");
        Error::new(ErrorKind::WaitTimeout, message)
    }
}
