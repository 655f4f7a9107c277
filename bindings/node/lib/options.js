'use strict'

// Passes the options of an acquire to the addon in a typed array. Reading ten properties through
// Node-API would cost more than the core needs to send the request.

const { logsLocks } = require('./log')
const { boolean, bytes, callback, number, signal, wait } = require('./validate')

/** In the order of `unpack_options` in src/client.rs. */
const FIELDS = [
  { name: 'leaseMs', check: number },
  { name: 'waitMs', check: wait },
  { name: 'deadline', check: number },
  { name: 'keepAlive', check: boolean },
  { name: 'shared', check: boolean },
  { name: 'limit', check: number },
  { name: 'weight', check: number },
  { name: 'minHoldMs', check: number },
  { name: 'releaseAfterDisconnectMs', check: number },
  { name: 'maxHoldMs', check: number },
]
const packed = new Float64Array(2 * FIELDS.length + 1)

/** The options of all calls that return a lock. The core rejects those that do not apply. */
const LOCK_OPTIONS = { signal, onLost: callback, value: bytes }
for (const { name, check } of FIELDS) LOCK_OPTIONS[name] = check

/**
 * Returns two numbers per option: whether it is set, and its value. The last number is whether to
 * log the lock. The array is reused.
 */
function packOptions(options = {}) {
  for (let i = 0; i < FIELDS.length; i++) {
    const { name, check } = FIELDS[i]
    let value = options[name]
    // `validate.options` does not see the getters of a class, and the array would coerce any type.
    if (value !== undefined) check(value, name)
    // The addon cannot read this clock, so it receives the time left.
    if (value !== undefined && name === 'deadline') value -= performance.now()
    packed[2 * i] = value === undefined ? 0 : 1
    packed[2 * i + 1] = value ?? 0
  }
  packed[2 * FIELDS.length] = logsLocks()
  return packed
}

module.exports = { LOCK_OPTIONS, packOptions }
