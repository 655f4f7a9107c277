'use strict'

// Checks argument types and option names; the Rust core checks most ranges. A validator in a schema
// takes a value and the name to use in its error message.

const { inspect } = require('node:util')
const { isUint8Array } = require('node:util').types
const { rangeError, typeError } = require('./errors')

/** @import * as api from '../index.js' */

/** @typedef {(value: unknown, name: string) => void} Validator */

/**
 * A validator for each of the options `T`.
 *
 * @template T
 * @typedef {Record<keyof T, Validator>} Schema
 */

/**
 * Addresses can be URLs with credentials, and a string in place of options can be a secret.
 *
 * @param {unknown} value
 * @param {string} name
 */
function mayBeSecret(value, name) {
  return /secret$|^servers|^peers/i.test(name) || (name === 'options' && typeof value === 'string')
}

/** @param {unknown} value */
function typeName(value) {
  if (value === null) return 'null'
  if (Array.isArray(value)) return 'array'
  return typeof value
}

/**
 * Shows only primitive values, because an object can contain a secret.
 *
 * @param {unknown} value
 * @param {string} name
 * @param {string} expected
 */
function invalidType(value, name, expected) {
  let actual = typeName(value)
  const isPrimitive = Object(value) !== value
  if (value != null && isPrimitive && !mayBeSecret(value, name)) {
    actual += ` (${inspect(value, { maxStringLength: 40 })})`
  }
  return typeError(`${name} must be ${expected}, got ${actual}`)
}

/** @type {(type: string) => Validator} */
const ofType = (type) => (value, name) => {
  if (typeof value !== type) throw invalidType(value, name, `a ${type}`)
}

/** @type {Validator} */
function string(value, name) {
  if (typeof value !== 'string') throw invalidType(value, name, 'a string')
  // UTF-8 encoding replaces lone surrogates, which would make distinct keys collide.
  if (!value.isWellFormed()) throw rangeError(`${name} contains a lone surrogate`)
}

/** @type {Validator} */
function bytes(value, name) {
  if (typeof value === 'string') string(value, name)
  else if (!isUint8Array(value)) throw invalidType(value, name, 'a string or a Uint8Array')
}

/**
 * JSON turns the cursor of a page into an array of bytes.
 *
 * @type {Validator}
 */
function cursor(value, name) {
  const isByteArray = Array.isArray(value) && value.every(Number.isInteger)
  if (!isByteArray) bytes(value, name)
}

/**
 * Returns the keys of a lock set as a plain array.
 *
 * @param {readonly api.Key[]} value
 * @returns {api.Key[]}
 */
function keys(value) {
  if (!Array.isArray(value)) throw invalidType(value, 'keys', 'an array')
  return Array.from(value, (key) => {
    bytes(key, 'key')
    return key
  })
}

/** @param {api.Key} value */
function key(value) {
  if (Array.isArray(value)) {
    throw typeError('key must not be an array; use acquireAll, tryAcquireAll or withLockAll')
  }
  bytes(value, 'key')
  return value
}

/** @type {Validator} */
function addresses(value, name) {
  if (typeof value === 'string') {
    string(value, name)
  } else if (Array.isArray(value)) {
    for (const [index, address] of value.entries()) string(address, `${name}[${index}]`)
  } else {
    throw invalidType(value, name, 'a string or an array of strings')
  }
}

/**
 * Uses duck typing to accept polyfills and signals from other realms.
 *
 * @type {Validator}
 */
function signal(value, name) {
  const candidate = /** @type {Partial<AbortSignal> | null} */ (value)
  const isSignal =
    typeof candidate?.addEventListener === 'function' &&
    typeof candidate.removeEventListener === 'function' &&
    'aborted' in candidate
  if (!isSignal) throw invalidType(value, name, 'an AbortSignal')
}

/**
 * Returns a token as a bigint. Numbers are rejected, because they cannot hold 63 bits.
 *
 * @param {api.Token} value
 */
function token(value) {
  if (typeof value === 'string' && !/^\d+$/.test(value)) {
    throw rangeError(`token must be a decimal integer, got ${JSON.stringify(value)}`)
  }
  if (typeof value !== 'string' && typeof value !== 'bigint') {
    throw invalidType(value, 'token', 'a bigint or a decimal string')
  }

  const number = BigInt(value)
  if (number < 1n || number >= 2n ** 63n) {
    throw rangeError(`token must be between 1 and 2^63 - 1, got ${number}`)
  }
  return number
}

/** @type {Validator} */
function wait(value, name) {
  if (typeof value !== 'number') throw invalidType(value, name, 'a number')
  if (value < 0) {
    throw rangeError(
      `${name} must not be negative, got ${value}; for a computed wait, use deadline`,
    )
  }
}

/** @type {Validator} */
function scalar(value, name) {
  if (!['string', 'number', 'boolean'].includes(typeof value)) {
    throw invalidType(value, name, 'a string, a number or a boolean')
  }
}

/** Options that other libraries have, and what to use instead. */
const REPLACEMENTS = new Map([
  ['blocking', 'use tryAcquire(), or deadline: 0 to try once'],
  ['mode', 'use shared: true, or limit'],
])

/** An unknown option is taken for a misspelling of those that share this many first letters. */
const SIMILAR_PREFIX_LENGTH = 5

/**
 * @param {string} name
 * @param {string[]} known
 */
function unknownOption(name, known) {
  const prefix = name.slice(0, SIMILAR_PREFIX_LENGTH).toLowerCase()
  const similar = known.filter((option) => option.toLowerCase().startsWith(prefix))
  const hint =
    similar.length > 0
      ? `did you mean ${similar.join(' or ')}?`
      : `expected one of ${known.join(', ')}`
  return typeError(`unknown option ${JSON.stringify(name)}; ${REPLACEMENTS.get(name) ?? hint}`)
}

const NO_OPTIONS = Object.freeze({})

/**
 * Checks and returns an options object. `schema` maps option names to validators.
 *
 * @template {object} T
 * @param {T | undefined} value
 * @param {Schema<NoInfer<T>>} schema
 * @returns {Partial<T>}
 */
function options(value, schema) {
  if (value === undefined) return NO_OPTIONS
  if (typeof value !== 'object' || value === null || Array.isArray(value)) {
    throw invalidType(value, 'options', 'an object')
  }

  for (const name in value) {
    if (!Object.hasOwn(schema, name)) throw unknownOption(name, Object.keys(schema))
    if (value[name] !== undefined) schema[name](value[name], name)
  }
  return value
}

module.exports = {
  addresses,
  boolean: ofType('boolean'),
  bytes,
  callback: ofType('function'),
  cursor,
  key,
  keys,
  number: ofType('number'),
  options,
  scalar,
  signal,
  string,
  token,
  wait,
}
