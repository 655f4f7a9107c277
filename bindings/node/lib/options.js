'use strict'

// Passes the options of an acquire to the addon in a typed array. Reading nine properties through
// Node-API would cost more than the core needs to send the request.

const { boolean, number } = require('./validate')

/** In the order of `PackedOptions::unpack` in src/client.rs. */
const FIELDS = [
  { name: 'leaseMs', check: number },
  { name: 'keepAlive', check: boolean },
  { name: 'minHoldMs', check: number },
  { name: 'maxHoldMs', check: number },
  { name: 'releaseAfterDisconnectMs', check: number },
  { name: 'waitMs', check: number },
  { name: 'shared', check: boolean },
  { name: 'limit', check: number },
  { name: 'weight', check: number },
]
const packed = new Float64Array(2 * FIELDS.length)

/** Returns two numbers per option: whether it is set, and its value. The array is reused. */
function packOptions(options) {
  for (let i = 0; i < FIELDS.length; i++) {
    const { name, check } = FIELDS[i]
    const value = options[name]
    // `validate.options` does not see the getters of a class, and the array would coerce any type.
    if (value !== undefined) check(value, name)
    packed[2 * i] = value === undefined ? 0 : 1
    packed[2 * i + 1] = value ?? 0
  }
  return packed
}

module.exports = { packOptions }
