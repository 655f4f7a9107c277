#!/usr/bin/env node
'use strict'

// The `fairlock` command: runs the bundled executable and relays its signals and exit status.

const { spawn } = require('node:child_process')
const { constants } = require('node:os')
const path = require('node:path')
const { isatty } = require('node:tty')
const native = require('./native')

const windows = process.platform === 'win32'

function fail(error) {
  console.error(`fairlock: ${error.message}`)
  process.exit(1)
}

function main() {
  // A terminal signals the child too. On Windows, forwarding a signal would terminate the child.
  const keyboard = ['SIGINT', windows ? 'SIGBREAK' : 'SIGQUIT']
  const interactive = [0, 1, 2].some((descriptor) => isatty(descriptor))
  const others = windows ? [] : ['SIGHUP', 'SIGTERM', 'SIGUSR1', 'SIGUSR2']
  for (const signal of [...keyboard, ...others]) {
    process.on(signal, () => {
      if (!windows && !(interactive && keyboard.includes(signal))) process.kill(child.pid, signal)
    })
  }
  const executable = path.join(native.directory(), windows ? 'fairlock.exe' : 'fairlock')
  const child = spawn(executable, process.argv.slice(2), { stdio: 'inherit' })
  child.on('error', fail)
  child.on('exit', (code, signal) => {
    // Shells and systemd distinguish these two signals from the exit codes that stand for them.
    if (!windows && (signal === 'SIGINT' || signal === 'SIGTERM')) {
      process.removeAllListeners(signal).kill(process.pid, signal)
    }
    process.exit(code ?? 128 + constants.signals[signal])
  })
}

try {
  main()
} catch (error) {
  fail(error)
}
