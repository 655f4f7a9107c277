//! etcd's lock service (`v3lock.proto`). Each worker has one lease, as an etcd session does.

use crate::connection::{LockConnection, LockReply, unexpected_reply};
use crate::exit::Failure;
use crate::grpc::Channel;
use crate::stream::BenchTarget;
use fairlock::__internal::protocol::{Key, Millis, Token, Wait};

/// Outlasts the benchmark, so that etcd spends no time on revocations.
const LEASE_SECONDS: u64 = 3600;
/// The workloads only pass the token back.
const TOKEN: Token = Token::new(1).expect("valid token");

// Protobuf wire types.
const VARINT: u64 = 0;
const BYTES: u64 = 2;

pub(crate) struct Etcd {
    channel: Channel<LockReply>,
    workers: Vec<PipelineSlot>,
}

#[derive(Default)]
struct PipelineSlot {
    lease: u64,
    /// Identifies the held lock to `Unlock`. Empty once that call has returned.
    ownership_key: Vec<u8>,
    /// An acquire that waits for the worker's release. etcd does not order concurrent calls, and
    /// would grant the lock again to the lease that still holds it.
    deferred: Option<Key>,
}

impl Etcd {
    /// Requests may use the IDs below `workers`.
    pub(crate) async fn open(target: &BenchTarget, workers: u32) -> Result<Etcd, Failure> {
        let mut etcd = Etcd {
            channel: Channel::open(target).await?,
            workers: Vec::new(),
        };
        let mut request = Vec::new();
        put_number(&mut request, 1, LEASE_SECONDS);
        for _ in 0..workers {
            let path = "/etcdserverpb.Lease/LeaseGrant";
            etcd.channel.call(LockReply::Pong, path, &request);
        }
        for _ in 0..workers {
            let (_, response) = etcd.channel.recv().await?;
            let (lease, _) = field(&response, 2).ok_or_else(unexpected_reply)?;
            etcd.workers.push(PipelineSlot {
                lease,
                ..PipelineSlot::default()
            });
        }
        Ok(etcd)
    }

    fn lock(&mut self, id: usize, key: &Key) {
        let mut request = Vec::new();
        put_bytes(&mut request, 1, key.bytes());
        put_number(&mut request, 2, self.workers[id].lease);
        let granted = LockReply::Granted { id, token: TOKEN };
        self.channel.call(granted, "/v3lockpb.Lock/Lock", &request);
    }
}

impl LockConnection for Etcd {
    fn acquire(&mut self, id: usize, key: &Key, _: Millis, _: Wait) {
        if self.workers[id].ownership_key.is_empty() {
            self.lock(id, key);
        } else {
            self.workers[id].deferred = Some(key.clone());
        }
    }

    fn release(&mut self, id: usize, _: &Key, _: Token) {
        let mut request = Vec::new();
        put_bytes(&mut request, 1, &self.workers[id].ownership_key);
        let released = LockReply::Released { id };
        self.channel
            .call(released, "/v3lockpb.Lock/Unlock", &request);
    }

    fn ping(&mut self) {
        let path = "/etcdserverpb.Maintenance/Status";
        self.channel.call(LockReply::Pong, path, &[]);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        let (response, message) = self.channel.recv().await?;
        match response {
            LockReply::Granted { id, .. } => {
                let (_, key) = field(&message, 2).ok_or_else(unexpected_reply)?;
                self.workers[id].ownership_key.extend_from_slice(key);
            }
            LockReply::Released { id } => {
                self.workers[id].ownership_key.clear();
                if let Some(key) = self.workers[id].deferred.take() {
                    self.lock(id, &key);
                }
            }
            LockReply::Pong => {}
        }
        Ok(response)
    }
}

fn put_number(message: &mut Vec<u8>, field: u64, value: u64) {
    put_varint(message, field << 3 | VARINT);
    put_varint(message, value);
}

fn put_bytes(message: &mut Vec<u8>, field: u64, value: &[u8]) {
    put_varint(message, field << 3 | BYTES);
    put_varint(message, value.len() as u64);
    message.extend_from_slice(value);
}

fn put_varint(message: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        message.push(value as u8 | 0x80);
        value >>= 7;
    }
    message.push(value as u8);
}

/// Returns the value of a numeric field, or the length and contents of a length-delimited one.
fn field(mut message: &[u8], number: u64) -> Option<(u64, &[u8])> {
    loop {
        let (tag, value) = (take_varint(&mut message)?, take_varint(&mut message)?);
        let length = if tag & 7 == BYTES { value as usize } else { 0 };
        let contents = message.split_off(..length)?;
        if tag >> 3 == number {
            return Some((value, contents));
        }
    }
}

fn take_varint(message: &mut &[u8]) -> Option<u64> {
    let last = message.iter().position(|byte| *byte < 0x80)?;
    let digits = message.split_off(..=last)?.iter().rev();
    Some(digits.fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
