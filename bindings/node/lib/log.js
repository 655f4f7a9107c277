'use strict'

const channel = require('node:diagnostics_channel').channel('fairlock')

/** Publishes a log record. Without a subscriber, problems with a lock become process warnings. */
function log(record, exiting) {
  if (channel.hasSubscribers) return channel.publish(record)
  if (record.level !== 'warn' || record.key === undefined) return
  const warning = new Error(record.message)
  warning.name = 'FairlockWarning'
  warning.code = `FAIRLOCK_${record.event.toUpperCase()}`
  // `emitWarning` waits for the next tick, which never comes during exit.
  if (exiting) process.emit('warning', warning)
  else process.emitWarning(warning)
}

module.exports = { log }
