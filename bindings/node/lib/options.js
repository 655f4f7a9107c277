'use strict'

// Passes the options of an acquire to the addon in a typed array. Reading them by name through
// Node-API would cost about 6% more instructions per acquire and release.

const { logsLocks } = require('./log')
const { boolean, bytes, callback, number, signal, wait } = require('./validate')

/** @import { AcquireOptions } from '../index.js' */
/** @import { Schema, Validator } from './validate.js' */

/** In the order of `unpack_options` in src/options.rs. */
const FIELDS = /** @type {const} */ ([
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
])
/** The last option is not the caller's: it is whether to log the lock. */
const LOG_INDEX = FIELDS.length

/** Two numbers per option: whether it is set, and its value. */
const packed = new Float64Array(2 * (LOG_INDEX + 1))

const PACKED_OPTIONS = /** @type {Record<(typeof FIELDS)[number]['name'], Validator>} */ (
  Object.fromEntries(FIELDS.map(({ name, check }) => [name, check]))
)

/**
 * The options of all calls that return a lock. The core rejects those that do not apply.
 *
 * @type {Schema<AcquireOptions>}
 */
const LOCK_OPTIONS = { signal, onLost: callback, value: bytes, ...PACKED_OPTIONS }

/**
 * Returns the options in the form that the addon reads. The next call overwrites the array.
 *
 * @param {AcquireOptions} options
 */
function packOptions(options = {}) {
  for (let index = 0; index < FIELDS.length; index++) {
    const { name, check } = FIELDS[index]
    let value = options[name]
    if (value !== undefined) {
      // Check the type again: `validate.options` does not see the getters of a class, and the typed
      // array would silently coerce any value.
      check(value, name)
      // The addon cannot read this clock, so it receives the time left.
      if (name === 'deadline') value = Number(value) - performance.now()
    }
    setOption(index, value)
  }

  setOption(LOG_INDEX, logsLocks())
  return packed
}

/**
 * @param {number} index
 * @param {number | boolean | undefined} value
 */
function setOption(index, value) {
  packed[2 * index] = value === undefined ? 0 : 1
  packed[2 * index + 1] = Number(value ?? 0)
}

module.exports = { LOCK_OPTIONS, packOptions }
