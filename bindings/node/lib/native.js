'use strict'

// Loads the addon on first use: from FAIRLOCK_NODE_ADDON, a source build, or a platform package.
//
// Paths and package names are literals so that file tracers find the addon. It is loaded with
// `dlopen` because bundlers fail to parse a required .node file.

const path = require('node:path')

const { platform, arch } = process

/**
 * Returns the path of the addon in a platform package, if that is installed.
 *
 * @param {string} target
 * @returns {string | undefined}
 */
function packaged(target) {
  // Bundlers accept a missing package only if it is required directly within `try`.
  try {
    if (target === 'darwin-arm64') return require('@fairlock/darwin-arm64')
    if (target === 'darwin-x64') return require('@fairlock/darwin-x64')
    if (target === 'linux-arm64-gnu') return require('@fairlock/linux-arm64-gnu')
    if (target === 'linux-arm64-musl') return require('@fairlock/linux-arm64-musl')
    if (target === 'linux-x64-gnu') return require('@fairlock/linux-x64-gnu')
    if (target === 'linux-x64-musl') return require('@fairlock/linux-x64-musl')
    if (target === 'win32-x64-msvc') return require('@fairlock/win32-x64-msvc')
  } catch {
    // The package is not installed.
  }
}

/** Returns the paths at which the addon may be, in order of preference. */
function candidates() {
  if (process.env.FAIRLOCK_NODE_ADDON) return [path.resolve(process.env.FAIRLOCK_NODE_ADDON)]
  // An ES module bundle has no __dirname.
  if (typeof __dirname === 'undefined') return []

  // Instead of detecting the C library, use whichever build loads.
  const targets = ['', '-gnu', '-musl', '-msvc'].map((abi) => `${platform}-${arch}${abi}`)
  const installed = targets.map(packaged).filter((filename) => filename !== undefined)
  return [path.join(__dirname, '../build/fairlock.node'), ...installed]
}

function load() {
  let failures = ''
  for (const filename of candidates()) {
    try {
      const addon = { exports: /** @type {typeof import('./addon.js')} */ ({}), filename }
      process.dlopen(addon, path.toNamespacedPath(filename))
      return addon
    } catch (error) {
      const { message } = /** @type {Error} */ (error)
      const [reason] = message.replace(`${filename}: `, '').split('\n')
      failures += `  ${filename}: ${reason}\n`
    }
  }

  /** @type {Partial<Record<NodeJS.Platform, string>>} */
  const abis = { linux: '-gnu (-musl on Alpine)', win32: '-msvc' }
  const abi = abis[platform] ?? ''
  throw new Error(
    `cannot load the fairlock addon for ${platform}-${arch} on Node ${process.version}; tried:\n` +
      failures +
      'if this program is bundled, mark "fairlock" as external in the bundler ' +
      "(in Next.js, set serverExternalPackages: ['fairlock'])\n" +
      `otherwise install its optional dependency @fairlock/${platform}-${arch}${abi}, ` +
      'or run `npm run build` in a source tree',
  )
}

/** @type {ReturnType<typeof load> | undefined} */
let loaded

function getAddon() {
  loaded ??= load()
  return loaded
}

/** Returns the addon's exports. */
function native() {
  return getAddon().exports
}

/** Returns the directory of the addon, which also contains the `fairlock` executable. */
native.directory = () => path.dirname(getAddon().filename)

module.exports = native
