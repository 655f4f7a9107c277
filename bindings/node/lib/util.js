'use strict'

const customInspect = Symbol.for('nodejs.util.inspect.custom')

/** Guards constructors that only this package may call. */
const internal = Symbol('internal')

/** Formats `Name { fields }`. The last three parameters are those of a `customInspect` method. */
function formatObject(name, fields, depth, options, inspect) {
  if (depth < 0) return options.stylize(`[${name}]`, 'special')
  const innerDepth = options.depth === null ? null : options.depth - 1
  return `${name} ${inspect(fields, { ...options, depth: innerDepth })}`
}

/** Copies `fields` with tokens as decimal strings and bytes as arrays of numbers. */
function toJSON(fields) {
  const entries = Object.entries(fields).map(([name, value]) => [name, toJSONValue(value)])
  return Object.fromEntries(entries)
}

function toJSONValue(value) {
  if (typeof value === 'bigint') return String(value)
  if (ArrayBuffer.isView(value)) return [...value]
  return value
}

/** Adds a non-enumerable `toJSON` to a result, because `JSON.stringify` rejects a bigint. */
function serializable(result) {
  return Object.defineProperty(result, 'toJSON', { value: () => toJSON(result) })
}

module.exports = { customInspect, formatObject, internal, serializable, toJSON }
