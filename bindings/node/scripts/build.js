'use strict'

// Builds the addon and the server with cargo, in FAIRLOCK_PROFILE (default: release), and copies
// them to build/.
//
//   --if-missing   do nothing if the addon exists or FAIRLOCK_NODE_ADDON is set
//   --from DIR     copy them from this cargo output directory instead of building them

const { execFileSync } = require('node:child_process')
const fs = require('node:fs')
const path = require('node:path')

const LIBRARY_NAMES = { win32: 'fairlock_node.dll', darwin: 'libfairlock_node.dylib' }
const MAX_CARGO_OUTPUT_BYTES = 64 * 1024 * 1024

/** Builds the binaries and returns their directory. */
function compile() {
  const profile = process.env.FAIRLOCK_PROFILE ?? 'release'
  const args = ['build', '--locked', '--profile', profile]
  args.push('-p', 'fairlock-node', '-p', 'fairlock-server')
  args.push('--message-format=json-render-diagnostics')

  try {
    const output = execFileSync('cargo', args, {
      cwd: __dirname,
      env: cargoEnvironment(),
      stdio: ['ignore', 'pipe', 'inherit'],
      maxBuffer: MAX_CARGO_OUTPUT_BYTES,
    })

    const lines = output.toString().trim().split('\n')
    const executable = lines.map((line) => JSON.parse(line).executable).find(Boolean)
    return path.dirname(executable)
  } catch (error) {
    const reason = error.code === 'ENOENT' ? 'cargo not found; install Rust' : error.message
    console.error(`fairlock: cannot build from source: ${reason}`)
    process.exit(1)
  }
}

function cargoEnvironment() {
  const env = { ...process.env }
  // Rust cannot build a shared library against a static C runtime.
  if (/^host: .*-musl$/m.test(execFileSync('cargo', ['-vV']))) {
    env.RUSTFLAGS = `${env.RUSTFLAGS ?? ''} -Ctarget-feature=-crt-static`
  }
  return env
}

/** Copies the binaries for `os` out of a cargo output directory. */
function copyBinaries(from, to, os = process.platform) {
  const server = os === 'win32' ? 'fairlock.exe' : 'fairlock'
  const library = LIBRARY_NAMES[os] ?? 'libfairlock_node.so'

  fs.mkdirSync(to, { recursive: true })
  replaceFile(path.join(from, server), path.join(to, server))
  replaceFile(path.join(from, library), path.join(to, 'fairlock.node'))
}

/** Replaces `target` by renaming, because a running process may have mapped it. */
function replaceFile(source, target) {
  fs.copyFileSync(source, `${target}.new`)
  fs.renameSync(`${target}.new`, target)
}

function main() {
  const output = path.join(__dirname, '../build')
  const [option, dir] = process.argv.slice(2)

  const exists = process.env.FAIRLOCK_NODE_ADDON || fs.existsSync(`${output}/fairlock.node`)
  if (option === '--if-missing' && exists) return

  copyBinaries(option === '--from' ? dir : compile(), output)
}

if (require.main === module) main()

module.exports = { copyBinaries }
