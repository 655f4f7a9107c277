'use strict'

// Builds the addon with cargo and copies it to where lib/native.js loads it from.
//
//   --if-missing   do nothing if the addon exists or FAIRLOCK_NODE_ADDON is set
//   --from DIR     copy the library from this cargo output directory instead of building it

const { execFileSync } = require('node:child_process')
const fs = require('node:fs')
const path = require('node:path')

const packageDir = path.join(__dirname, '..')
const { platform, arch } = process
const musl = platform === 'linux' && !process.report.getReport().header.glibcVersionRuntime
const target =
  platform === 'linux' ? `linux-${arch}-${musl ? 'musl' : 'gnu'}` : `${platform}-${arch}`
const addon = path.join(packageDir, `fairlock.${target}.node`)
const library =
  { win32: 'fairlock_node.dll', darwin: 'libfairlock_node.dylib' }[platform] ??
  'libfairlock_node.so'

function cargo(...args) {
  try {
    return execFileSync('cargo', args, { cwd: packageDir, stdio: ['ignore', 'pipe', 'inherit'] })
  } catch (error) {
    if (error.code !== 'ENOENT') throw error
    console.error(`fairlock: cannot build the addon for ${target}: cargo not found; install Rust`)
    process.exit(1)
  }
}

/** Builds the library and returns its directory. */
function build() {
  cargo('build', '--release', '--package', 'fairlock-node')
  const metadata = JSON.parse(cargo('metadata', '--format-version', '1', '--no-deps'))
  return path.join(metadata.target_directory, 'release')
}

/** Replaces the addon by renaming, because a running process may have mapped the old file. */
function install(dir) {
  fs.copyFileSync(path.join(dir, library), `${addon}.new`)
  fs.renameSync(`${addon}.new`, addon)
}

const [option, dir] = process.argv.slice(2)
const exists = process.env.FAIRLOCK_NODE_ADDON || fs.existsSync(addon)
if (option === '--from') install(dir)
else if (option !== '--if-missing' || !exists) install(build())
