//! etcd's mutex, as `concurrency.Mutex` of its Go client implements it. Each connection has one
//! lease, as a session does.
//!
//! An uncontended acquire sends the mutex's transaction, which is faster than the lock service. A
//! contended one calls the lock service, which runs the same mutex and its watch in the server.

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

/// `Compare.CompareTarget.CREATE`
const COMPARE_CREATE_REVISION: u64 = 1;
/// `RangeRequest.SortOrder.ASCEND`
const ASCENDING: u64 = 1;
/// `RangeRequest.SortTarget.CREATE`
const BY_CREATE_REVISION: u64 = 2;
/// `RequestOp.request_range`
const RANGE: u64 = 1;
/// `RequestOp.request_put`
const PUT: u64 = 2;

pub(crate) struct Etcd {
    channel: Channel<LockReply>,
    lease: u64,
    /// Allows only one lock at a time.
    contended: bool,
    releasing: bool,
    /// A contended acquire that waits for the release. etcd does not order concurrent calls, and
    /// would grant the lock again to the lease that still holds it.
    deferred: Option<(LockReply, Message)>,
}

impl Etcd {
    pub(crate) async fn open(target: &BenchTarget, contended: bool) -> Result<Etcd, Failure> {
        let mut channel = Channel::open(target).await?;
        let request = Message::default().number(1, LEASE_SECONDS);
        channel.call(
            LockReply::Pong,
            "/etcdserverpb.Lease/LeaseGrant",
            &request.0,
        );

        let (_, response) = channel.recv().await?;
        Ok(Etcd {
            channel,
            lease: field(&response, 2).ok_or_else(unexpected_reply)?,
            contended,
            releasing: false,
            deferred: None,
        })
    }

    /// This lease's entry in the queue of a lock.
    fn entry(&self, key: &Key) -> Vec<u8> {
        [key.bytes(), format!("/{:x}", self.lease).as_bytes()].concat()
    }

    /// Creates the entry unless it exists, and reads the oldest one.
    fn transaction(&self, key: &Key) -> Message {
        let entry = self.entry(key);

        // A `Compare`: the target (2) of the key (3) equals this create revision (5).
        let absent = Message::default()
            .number(2, COMPARE_CREATE_REVISION)
            .bytes(3, &entry)
            .number(5, 0);

        // A `PutRequest` with a key (1) and a lease (3).
        let put = Message::default().bytes(1, &entry).number(3, self.lease);

        // Two `RangeRequest`s: key (1), range end (2), limit (3), sort order (5) and target (6).
        let get = Message::default().bytes(1, &entry);
        let get_oldest = Message::default()
            .bytes(1, &[key.bytes(), b"/"].concat())
            .bytes(2, &[key.bytes(), b"0"].concat())
            .number(3, 1)
            .number(5, ASCENDING)
            .number(6, BY_CREATE_REVISION);

        // A `TxnRequest`: the condition (1), and the operations on success (2) and failure (3).
        let operation = |kind, request: &Message| Message::default().bytes(kind, &request.0).0;
        Message::default()
            .bytes(1, &absent.0)
            .bytes(2, &operation(PUT, &put))
            .bytes(2, &operation(RANGE, &get_oldest))
            .bytes(3, &operation(RANGE, &get))
            .bytes(3, &operation(RANGE, &get_oldest))
    }
}

impl LockConnection for Etcd {
    fn acquire(&mut self, id: usize, key: &Key, _: Millis, _: Wait) {
        let granted = LockReply::Granted { id, token: TOKEN };
        if self.contended {
            let request = Message::default().bytes(1, key.bytes());
            self.deferred = Some((granted, request.number(2, self.lease)));
        } else {
            let request = self.transaction(key);
            self.channel
                .call(granted, "/etcdserverpb.KV/Txn", &request.0);
        }
    }

    fn release(&mut self, id: usize, key: &Key, _: Token) {
        let request = Message::default().bytes(1, &self.entry(key));
        let path = "/etcdserverpb.KV/DeleteRange";
        self.channel
            .call(LockReply::Released { id }, path, &request.0);
        self.releasing = true;
    }

    fn ping(&mut self) {
        let path = "/etcdserverpb.Maintenance/Status";
        self.channel.call(LockReply::Pong, path, &[]);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        if let Some((granted, request)) = self.deferred.take_if(|_| !self.releasing) {
            self.channel
                .call(granted, "/v3lockpb.Lock/Lock", &request.0);
        }

        let (reply, response) = self.channel.recv().await?;
        self.releasing = false;
        // Only a success has this field: `succeeded`, the lock's `key`, or the number `deleted`.
        field(&response, 2).ok_or_else(unexpected_reply)?;
        Ok(reply)
    }
}

/// An encoded protobuf message. The field numbers are those of `rpc.proto` and `v3lock.proto`.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn number(self, field: u64, value: u64) -> Message {
        self.varint(field << 3 | VARINT).varint(value)
    }

    fn bytes(self, field: u64, value: &[u8]) -> Message {
        let mut message = self.varint(field << 3 | BYTES).varint(value.len() as u64);
        message.0.extend_from_slice(value);
        message
    }

    fn varint(mut self, mut value: u64) -> Message {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }
}

/// Returns the value of a numeric field, or the length of a length-delimited one.
fn field(mut message: &[u8], number: u64) -> Option<u64> {
    loop {
        let tag = take_varint(&mut message)?;
        let value = take_varint(&mut message)?;
        if tag >> 3 == number {
            return Some(value);
        }
        if tag & 7 == BYTES {
            message = message.get(value as usize..)?;
        }
    }
}

fn take_varint(message: &mut &[u8]) -> Option<u64> {
    let last = message.iter().position(|byte| *byte < 0x80)?;
    let digits = message.split_off(..=last)?.iter().rev();
    Some(digits.fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
