'use strict'

module.exports = {
  Client: require('./lib/client').Client,
  Lock: require('./lib/lock').Lock,
  Election: require('./lib/election').Election,
  Server: require('./lib/server').Server,
  ...require('./lib/errors').classes,
}
