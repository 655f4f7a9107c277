'use strict'

// Documented in index.d.ts. Each export has its own assignment, because Node.js finds the names
// that an ES module can import by scanning this file.

const errors = require('./lib/errors').classes

exports.Client = require('./lib/client').Client
exports.Lock = require('./lib/lock').Lock
exports.Election = require('./lib/election').Election
exports.Server = require('./lib/server').Server

exports.FairlockError = errors.FairlockError
exports.WaitTimeout = errors.WaitTimeout
exports.ConnectionFailed = errors.ConnectionFailed
exports.Refused = errors.Refused
exports.LockLost = errors.LockLost
exports.ReleaseUnconfirmed = errors.ReleaseUnconfirmed
exports.StaleToken = errors.StaleToken
exports.ClientClosed = errors.ClientClosed
exports.ServerError = errors.ServerError
