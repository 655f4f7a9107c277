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
/// A placeholder. The workloads only pass the token back, and a release does not need it.
const TOKEN: Token = Token::new(1).expect("valid token");

// A protobuf tag has the field number above a wire type of three bits.
const WIRE_TYPE_BITS: u32 = 3;
const WIRE_TYPE_MASK: u64 = 0b111;
const VARINT: u64 = 0;
const BYTES: u64 = 2;

// Each byte of a varint has seven bits of the value, and a flag if more bytes follow.
const VARINT_BITS: u32 = 7;
const VARINT_MORE: u8 = 0x80;

/// `LeaseGrantResponse.ID`
const LEASE_ID: u64 = 2;
/// The other responses have this field only on success. It is the `succeeded` of a transaction, the
/// `key` of a lock, the number of keys `deleted`, the `kvs` of a range, or the `version` in a
/// status.
const SUCCESS: u64 = 2;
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
    /// Whether to use the lock service. That supports only one acquire at a time per connection.
    contended: bool,
    /// Whether a release has been issued since the last response.
    releasing: bool,
    /// A contended acquire that `recv` sends once no release is in flight. etcd does not order
    /// concurrent calls, and would grant the lock again to the lease that still holds it.
    deferred: Option<DeferredAcquire>,
}

struct DeferredAcquire {
    request: Message,
    reply: LockReply,
}

impl Etcd {
    pub(crate) async fn open(target: &BenchTarget, contended: bool) -> Result<Etcd, Failure> {
        let mut channel = Channel::open(target).await?;

        // A `LeaseGrantRequest` with a TTL (1). Every call carries a `LockReply`, which is unused
        // in this case.
        let request = Message::default().number(1, LEASE_SECONDS);
        let path = "/etcdserverpb.Lease/LeaseGrant";
        channel.call(LockReply::Pong, path, &request.encoded);
        let (_, response) = channel.recv().await?;
        let lease = field(&response, LEASE_ID).ok_or_else(unexpected_reply)?;

        Ok(Etcd {
            channel,
            lease,
            contended,
            releasing: false,
            deferred: None,
        })
    }

    /// Creates a key with an empty value.
    pub(crate) async fn put(&mut self, key: &[u8]) -> Result<(), Failure> {
        let request = Message::default().bytes(1, key);
        let path = "/etcdserverpb.KV/Put";
        self.channel.call(LockReply::Pong, path, &request.encoded);
        self.channel.recv().await.map(drop)
    }

    /// Buffers a `RangeRequest` for one key (1), which is linearizable by default.
    pub(crate) fn get(&mut self, key: &[u8], reply: LockReply) {
        let request = Message::default().bytes(1, key);
        let path = "/etcdserverpb.KV/Range";
        self.channel.call(reply, path, &request.encoded);
    }

    fn send_deferred_acquire(&mut self) {
        let deferred = self.deferred.take();
        if let Some(DeferredAcquire { request, reply }) = deferred {
            let path = "/v3lockpb.Lock/Lock";
            self.channel.call(reply, path, &request.encoded);
        }
    }

    /// This lease's entry in the queue of a lock.
    fn entry(&self, key: &Key) -> Vec<u8> {
        [key.bytes(), format!("/{:x}", self.lease).as_bytes()].concat()
    }

    /// Creates the entry unless it exists, and reads the oldest one.
    fn transaction(&self, key: &Key) -> Message {
        let entry = self.entry(key);

        // A `Compare`: the target (2) of the key (3) equals this create revision (5). The
        // revision of a key that does not exist is zero.
        let absent = Message::default()
            .number(2, COMPARE_CREATE_REVISION)
            .bytes(3, &entry)
            .number(5, 0);

        // A `PutRequest` with a key (1) and a lease (3).
        let put = Message::default().bytes(1, &entry).number(3, self.lease);

        // Two `RangeRequest`s: key (1), range end (2), limit (3), sort order (5) and target (6).
        // `0` follows `/` in ASCII, so the second range has all the entries of the lock.
        let get = Message::default().bytes(1, &entry);
        let get_oldest = Message::default()
            .bytes(1, &[key.bytes(), b"/"].concat())
            .bytes(2, &[key.bytes(), b"0"].concat())
            .number(3, 1)
            .number(5, ASCENDING)
            .number(6, BY_CREATE_REVISION);

        // A `TxnRequest`: the condition (1), and the operations on success (2) and failure (3).
        let operation = |kind, request: &Message| Message::default().message(kind, request);
        Message::default()
            .message(1, &absent)
            .message(2, &operation(PUT, &put))
            .message(2, &operation(RANGE, &get_oldest))
            .message(3, &operation(RANGE, &get))
            .message(3, &operation(RANGE, &get_oldest))
    }
}

impl LockConnection for Etcd {
    fn acquire(&mut self, id: usize, key: &Key, _: Millis, _: Wait) {
        let reply = LockReply::Granted { id, token: TOKEN };
        if self.contended {
            // A `LockRequest` with a name (1) and a lease (2).
            let request = Message::default()
                .bytes(1, key.bytes())
                .number(2, self.lease);
            self.deferred = Some(DeferredAcquire { request, reply });
        } else {
            let request = self.transaction(key);
            let path = "/etcdserverpb.KV/Txn";
            self.channel.call(reply, path, &request.encoded);
        }
    }

    fn release(&mut self, id: usize, key: &Key, _: Token) {
        // A `DeleteRangeRequest` with a key (1).
        let request = Message::default().bytes(1, &self.entry(key));
        let path = "/etcdserverpb.KV/DeleteRange";
        let reply = LockReply::Released { id };
        self.channel.call(reply, path, &request.encoded);
        self.releasing = true;
    }

    fn ping(&mut self) {
        let path = "/etcdserverpb.Maintenance/Status";
        self.channel.call(LockReply::Pong, path, &[]);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        if !self.releasing {
            self.send_deferred_acquire();
        }

        let (reply, response) = self.channel.recv().await?;
        // A contended connection has only one call in flight, so any release is now complete.
        self.releasing = false;

        if field(&response, SUCCESS).is_none() {
            return Err(unexpected_reply());
        }
        Ok(reply)
    }
}

/// An encoded protobuf message. The field numbers are those of `rpc.proto` and `v3lock.proto`.
#[derive(Default)]
struct Message {
    encoded: Vec<u8>,
}

impl Message {
    fn number(self, field: u64, value: u64) -> Message {
        self.tag(field, VARINT).varint(value)
    }

    fn bytes(self, field: u64, value: &[u8]) -> Message {
        let mut message = self.tag(field, BYTES).varint(value.len() as u64);
        message.encoded.extend_from_slice(value);
        message
    }

    fn message(self, field: u64, value: &Message) -> Message {
        self.bytes(field, &value.encoded)
    }

    fn tag(self, field: u64, wire_type: u64) -> Message {
        self.varint(field << WIRE_TYPE_BITS | wire_type)
    }

    fn varint(mut self, mut value: u64) -> Message {
        while value >= u64::from(VARINT_MORE) {
            self.encoded.push(value as u8 | VARINT_MORE);
            value >>= VARINT_BITS;
        }
        self.encoded.push(value as u8);
        self
    }
}

/// Returns the value of a numeric field, or the length of a length-delimited one. etcd's responses
/// have no other wire types.
fn field(mut message: &[u8], number: u64) -> Option<u64> {
    loop {
        let tag = take_varint(&mut message)?;
        let value = take_varint(&mut message)?;
        if tag >> WIRE_TYPE_BITS == number {
            return Some(value);
        }
        if tag & WIRE_TYPE_MASK == BYTES {
            message = message.get(value as usize..)?;
        }
    }
}

/// Removes a varint from the start of `message`, and returns its value.
fn take_varint(message: &mut &[u8]) -> Option<u64> {
    let last = message.iter().position(|byte| byte & VARINT_MORE == 0)?;
    let bytes = message.split_off(..=last)?;

    // The most significant bits come last.
    let mut value = 0;
    for byte in bytes.iter().rev() {
        value = value << VARINT_BITS | u64::from(byte & !VARINT_MORE);
    }
    Some(value)
}
