#!/usr/bin/env node
'use strict'

// The `fairlock` command: runs the bundled executable and relays its signals and exit status.

const { spawn } = require('node:child_process')
const { constants } = require('node:os')
const path = require('node:path')
const { isatty } = require('node:tty')
const native = require('./native')

const windows = process.platform === 'win32'

/** Shells report a death by signal as this plus the signal's number. */
const SIGNAL_EXIT_BASE = 128

/** @param {Error} error */
function fail(error) {
  console.error(`fairlock: ${error.message}`)
  process.exit(1)
}

function main() {
  // The listeners come first, so that no signal can end this process and orphan the child. They
  // can use `child`, because they do not run before this function has returned.
  relaySignals((signal) => process.kill(/** @type {number} */ (child.pid), signal))

  const executable = path.join(native.directory(), windows ? 'fairlock.exe' : 'fairlock')
  const child = spawn(executable, process.argv.slice(2), { stdio: 'inherit' })
  child.on('error', fail)
  child.on('exit', exitLikeChild)
}

/**
 * Keeps signals from ending this process, and calls `forward` with those that the child needs.
 *
 * @param {(signal: string) => void} forward
 */
function relaySignals(forward) {
  const keyboard = ['SIGINT', windows ? 'SIGBREAK' : 'SIGQUIT']
  const others = windows ? [] : ['SIGHUP', 'SIGTERM', 'SIGUSR1', 'SIGUSR2']
  const interactive = [0, 1, 2].some((descriptor) => isatty(descriptor))

  for (const signal of [...keyboard, ...others]) {
    // A terminal signals the child too. On Windows, forwarding a signal would terminate the child.
    const reachesChild = interactive && keyboard.includes(signal)
    process.on(signal, () => {
      if (!windows && !reachesChild) forward(signal)
    })
  }
}

/**
 * @param {number | null} code
 * @param {NodeJS.Signals} signal
 */
function exitLikeChild(code, signal) {
  // Shells and systemd distinguish a death by these two signals from the exit codes that stand for
  // them, so die by the same signal as the child.
  if (!windows && (signal === 'SIGINT' || signal === 'SIGTERM')) {
    process.removeAllListeners(signal)
    process.kill(process.pid, signal)
  }
  process.exit(code ?? SIGNAL_EXIT_BASE + constants.signals[signal])
}

try {
  main()
} catch (error) {
  fail(/** @type {Error} */ (error))
}
