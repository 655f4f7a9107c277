'use strict'

/** @import { InspectContext } from 'node:util' */

/**
 * The declared method `F`, with one more parameter that catches an unexpected argument.
 *
 * @template {(...args: never[]) => unknown} F
 * @typedef {(...args: [...Parameters<F>, unexpected?: unknown]) => ReturnType<F>} Guarded
 */

/** @typedef {[number, InspectContext, typeof import('node:util').inspect]} InspectArguments */

/**
 * @template T
 * @typedef {T extends bigint ? string : T extends Uint8Array ? number[] : T} JSONValue
 */

const customInspect = Symbol.for('nodejs.util.inspect.custom')

/** Guards constructors that only this package may call. */
const internal = Symbol('internal')

/**
 * Formats `Name { fields }`. The last three parameters are those of a `customInspect` method.
 *
 * @param {string} name
 * @param {object} fields
 * @param {number} depth
 * @param {InspectContext} options
 * @param {typeof import('node:util').inspect} inspect
 */
function formatObject(name, fields, depth, options, inspect) {
  if (depth < 0) return options.stylize(`[${name}]`, 'special')
  const innerDepth = options.depth == null ? null : options.depth - 1
  return `${name} ${inspect(fields, { ...options, depth: innerDepth })}`
}

/**
 * Copies `fields` with tokens as decimal strings and bytes as arrays of numbers.
 *
 * @template {object} T
 * @param {T} fields
 */
function toJSON(fields) {
  const entries = Object.entries(fields).map(([name, value]) => [name, toJSONValue(value)])
  return /** @type {{ [K in keyof T]: JSONValue<T[K]> }} */ (Object.fromEntries(entries))
}

/** @param {unknown} value */
function toJSONValue(value) {
  if (typeof value === 'bigint') return String(value)
  if (ArrayBuffer.isView(value)) return [.../** @type {Uint8Array} */ (value)]
  return value
}

/**
 * Adds a non-enumerable `toJSON` to a result, because `JSON.stringify` rejects a bigint.
 *
 * @template {object} T
 * @param {T} result
 */
function serializable(result) {
  return Object.defineProperty(result, 'toJSON', { value: () => toJSON(result) })
}

module.exports = { customInspect, formatObject, internal, serializable, toJSON }
