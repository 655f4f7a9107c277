'use strict'

// Loads the addon on first use: from FAIRLOCK_NODE_ADDON, this package, or the platform package.

const path = require('node:path')

const { platform, arch } = process
// Instead of detecting the C library, use whichever build loads.
const targets =
  platform === 'linux' ? [`linux-${arch}-gnu`, `linux-${arch}-musl`] : [`${platform}-${arch}`]

function load() {
  const override = process.env.FAIRLOCK_NODE_ADDON
  if (override) return require(path.resolve(override))
  const failures = []
  for (const target of targets) {
    for (const candidate of [`../fairlock.${target}.node`, `@fairlock/${target}`]) {
      try {
        return require(candidate)
      } catch (error) {
        failures.push(`  ${candidate}: ${error.message.split('\n')[0]}`)
      }
    }
  }
  throw new Error(
    `cannot load the fairlock addon for ${platform}-${arch} on Node ${process.version}; tried:\n` +
      `${failures.join('\n')}\n` +
      'to build it, install Rust and run `npm run build` in bindings/node of the source tree',
  )
}

let addon
module.exports = () => (addon ??= load())
