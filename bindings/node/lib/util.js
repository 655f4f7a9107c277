'use strict'

// Node defines this symbol from 20.4. Transpilers of `await using` use the same fallback.
const asyncDispose = Symbol.asyncDispose ?? Symbol.for('Symbol.asyncDispose')
const customInspect = Symbol.for('nodejs.util.inspect.custom')

/** Guards constructors that only this package may call. */
const internal = Symbol('internal')

/** Formats `Name { fields }`. The last three parameters are those of a `customInspect` method. */
function formatObject(name, fields, depth, options, inspect) {
  if (depth < 0) return options.stylize(`[${name}]`, 'special')
  const innerDepth = options.depth === null ? null : options.depth - 1
  return `${name} ${inspect(fields, { ...options, depth: innerDepth })}`
}

module.exports = { asyncDispose, customInspect, formatObject, internal }
