//! Fixed limits and defaults of the protocol. Configurable limits are server settings.

/// The protocol version sent in the handshake.
pub const VERSION: u32 = 1;

/// The default TCP port.
pub const DEFAULT_PORT: u16 = 7420;

/// The address that a server listens on, and that a client connects to, if none is configured.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7420";

/// Maximum length of a line, including its terminator.
pub const LINE_BYTES: usize = 4096;

/// Maximum length of a key before escaping.
pub const KEY_BYTES: usize = 512;

/// Maximum length of a client name before escaping.
pub const NAME_BYTES: usize = 128;

/// Maximum length of a user name.
pub const USER_BYTES: usize = 64;

/// Maximum length of a holder's value before escaping.
pub const VALUE_BYTES: usize = 512;

/// Maximum length of a secret before escaping.
pub const SECRET_BYTES: usize = 512;

/// Maximum length of a `host:port` address.
pub const ADDRESS_BYTES: usize = 255;

/// Minimum lease or bounded wait, in milliseconds.
pub const TIME_MIN_MS: u64 = 1;

/// Maximum lease or bounded wait (365 days), in milliseconds.
pub const TIME_MAX_MS: u64 = 31_536_000_000;
/// The lease that the clients request unless the caller sets one, in milliseconds.
pub const DEFAULT_LEASE_MS: u64 = 30_000;

/// Exclusive upper bound of tokens, chosen so that they fit in an `i64`.
pub const TOKEN_END: u64 = 1 << 63;

/// Maximum row limit of an `L`, `W` or `B` request.
pub const ROWS_MAX: u32 = 100_000;
