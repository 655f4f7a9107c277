'use strict'

const { convertErrors } = require('./errors')
const native = require('./native')
const validate = require('./validate')

/** Documented in index.d.ts. */
class Fence {
  #native = new (native().Fence)()

  check(key, token, options) {
    validate.bytes(key, 'key')
    token = validate.token(token)
    const { shared } = validate.options(options, { shared: validate.boolean })
    const check = shared ? 'checkShared' : 'check'
    convertErrors(() => this.#native[check](key, token), key)
  }

  highest(key) {
    validate.bytes(key, 'key')
    return this.#native.highest(key)
  }

  forget(key) {
    validate.bytes(key, 'key')
    this.#native.forget(key)
  }
}

module.exports = { Fence }
