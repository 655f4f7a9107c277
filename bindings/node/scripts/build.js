'use strict'

// Builds the addon and the server with cargo, in FAIRLOCK_PROFILE (default: release), and copies
// them to build/.
//
//   --if-missing   do nothing if the addon exists or FAIRLOCK_NODE_ADDON is set
//   --from DIR     copy them from this cargo output directory instead of building them

const { execFileSync } = require('node:child_process')
const fs = require('node:fs')
const path = require('node:path')

/** Builds the binaries and returns their directory. */
function compile() {
  const args = ['build', '--locked', '--profile', process.env.FAIRLOCK_PROFILE ?? 'release']
  args.push('-p', 'fairlock-node', '-p', 'fairlock-server')
  args.push('--message-format=json-render-diagnostics')
  try {
    const env = { ...process.env }
    // Rust cannot build a shared library against a static C runtime.
    if (/^host: .*-musl$/m.test(execFileSync('cargo', ['-vV']))) {
      env.RUSTFLAGS = `${env.RUSTFLAGS ?? ''} -Ctarget-feature=-crt-static`
    }
    const options = {
      cwd: __dirname,
      env,
      stdio: ['ignore', 'pipe', 'inherit'],
      maxBuffer: 1 << 26,
    }
    const lines = execFileSync('cargo', args, options).toString().trim().split('\n')
    return path.dirname(lines.map((line) => JSON.parse(line).executable).find(Boolean))
  } catch (error) {
    const reason = error.code === 'ENOENT' ? 'cargo not found; install Rust' : error.message
    console.error(`fairlock: cannot build from source: ${reason}`)
    process.exit(1)
  }
}

/** Copies the binaries for `os` out of a cargo output directory. */
function copyBinaries(from, to, os = process.platform) {
  const server = os === 'win32' ? 'fairlock.exe' : 'fairlock'
  const library =
    { win32: 'fairlock_node.dll', darwin: 'libfairlock_node.dylib' }[os] ?? 'libfairlock_node.so'
  fs.mkdirSync(to, { recursive: true })
  for (const [source, name] of Object.entries({ [server]: server, [library]: 'fairlock.node' })) {
    // Replace the file by renaming, because a running process may have mapped it.
    fs.copyFileSync(path.join(from, source), path.join(to, `${name}.new`))
    fs.renameSync(path.join(to, `${name}.new`), path.join(to, name))
  }
}

if (require.main === module) {
  const output = path.join(__dirname, '../build')
  const [option, dir] = process.argv.slice(2)
  const exists = process.env.FAIRLOCK_NODE_ADDON || fs.existsSync(`${output}/fairlock.node`)
  if (option === '--from') copyBinaries(dir, output)
  else if (option !== '--if-missing' || !exists) copyBinaries(compile(), output)
}

module.exports = { copyBinaries }
