// The Node conformance driver. See ../README.md for the commands.

import { subscribe } from 'node:diagnostics_channel'
import { createInterface } from 'node:readline'
import {
  Client,
  ClientClosed,
  ConnectionFailed,
  LockLost,
  Refused,
  ReleaseUnconfirmed,
  WaitTimeout,
} from '../../../bindings/node/index.js'

/** The run that reports the warnings about each key. Other scenarios lose locks on purpose. */
const logRuns = new Map()
subscribe('fairlock', ({ key, event, message }) => {
  logRuns.get(key)?.report('log', `${event} ${message}`)
})

const CLIENT_OPTIONS = [
  'servers=',
  'url_prefix=',
  'namespace=',
  'name=',
  'secret=',
  'ca_file=',
  'connect_timeout=',
  'retry_for=',
  'follow_redirects=',
  'log=',
]
const CALL_OPTIONS = [
  'lease=',
  'wait=',
  'deadline=',
  'keep_alive',
  'min_hold=',
  'max_hold=',
  'release_after_disconnect=',
  'shared',
  'limit=',
  'weight=',
  'value=',
  'cancellable',
]

/** How many words precede the options, for the verbs that do not have exactly one. */
const OPERAND_COUNTS = { open: 0, attach: 2, campaign: 2, evict_token: 2, token: 2 }

/** Returns the first word after the verb's operands that is not an option. */
function unknownOption(verb, words) {
  const known = verb === 'open' ? CLIENT_OPTIONS : CALL_OPTIONS
  const operands = OPERAND_COUNTS[verb] ?? 1
  const withoutValue = (word) => word.replace(/=.*/, '=')
  return words.slice(operands).find((word) => word && !known.includes(withoutValue(word)))
}

/** Separates the `name=value` options from the operands and flags, which keep their order. */
function parse(words) {
  const positional = []
  const options = {}
  for (const word of words) {
    const at = word.indexOf('=')
    if (at === -1) positional.push(word)
    else options[word.slice(0, at)] = word.slice(at + 1)
  }
  return { positional, options }
}

/** Converts an option's value, and leaves an absent one undefined. */
const optionalNumber = (text) => text && Number(text)

/** The error with which `fail_scope` leaves a scope. */
class ScopeError extends Error {}

const print = (line) => process.stdout.write(`${line}\n`)

const SPACE = 0x20
const PERCENT = 0x25
const DELETE = 0x7f

/** Decodes percent escapes to a Buffer. */
function decode(encoded) {
  const bytes = []
  const raw = Buffer.from(encoded)
  for (let at = 0; at < raw.length; at++) {
    if (raw[at] === PERCENT) {
      bytes.push(parseInt(raw.toString('latin1', at + 1, at + 3), 16))
      at += 2
    } else {
      bytes.push(raw[at])
    }
  }
  return Buffer.from(bytes)
}

/** Decodes a key or value to a string if it is valid UTF-8, otherwise to a Buffer. */
function decodeKey(encoded) {
  const bytes = decode(encoded)
  const text = bytes.toString()
  return Buffer.from(text).equals(bytes) ? text : bytes
}

/** Percent-encodes spaces, control characters and the percent sign. */
function encode(key) {
  const escaped = []
  for (const byte of Buffer.from(key)) {
    if (byte <= SPACE || byte === PERCENT || byte === DELETE) {
      const hex = byte.toString(16).toUpperCase().padStart(2, '0')
      escaped.push(PERCENT, ...Buffer.from(hex))
    } else {
      escaped.push(byte)
    }
  }
  return Buffer.from(escaped).toString()
}

const formatLeader = (leader) =>
  leader ? `leader ${leader.token} ${encode(leader.valueBytes)}` : 'leader none'

function formatError(error) {
  if (error instanceof ScopeError) return 'error scope'
  if (error instanceof Refused) return `error refused ${error.serverCode}`
  if (error instanceof LockLost) return `error lock_lost ${error.reason}`
  if (error instanceof WaitTimeout && error.holder) {
    // The round trip checks that the holder survives serialization, as for a JSON log.
    const { key, name, ageMs } = JSON.parse(JSON.stringify(error)).holder
    return `error wait_timeout ${key} ${name} ${ageMs} ${error.position ?? 0}`
  }
  if (error instanceof WaitTimeout) return 'error wait_timeout'
  if (error instanceof ConnectionFailed) return 'error connection_failed'
  if (error instanceof ReleaseUnconfirmed) return 'error release_unconfirmed'
  if (error instanceof ClientClosed) return 'error closed'
  if (error instanceof RangeError || error instanceof TypeError) return 'error invalid_argument'
  if (error?.name === 'AbortError') return 'error cancelled'
  return `error ${error?.name} ${error?.message}`
}

/** The state of one scenario run. */
class Context {
  client = null
  // These maps have the operation's name as their key.
  locks = new Map()
  /** The functions that end a `withLock` body, and return the promise of `withLock`. */
  scopes = new Map()
  abortControllers = new Map()

  constructor(runId) {
    this.runId = runId
  }

  report(op, text) {
    print(`${this.runId} ${op} ${text}`)
  }

  open(options) {
    if (options.log) logRuns.set(options.log, this)

    this.client = new Client({
      servers: options.url_prefix
        ? options.url_prefix + options.servers
        : options.servers.split(','),
      namespace: options.namespace,
      name: options.name && decode(options.name).toString(),
      secret: options.secret && decode(options.secret).toString(),
      caFile: options.ca_file,
      connectTimeoutMs: optionalNumber(options.connect_timeout),
      retryForMs: optionalNumber(options.retry_for),
      followRedirects: options.follow_redirects,
    })
  }

  /** Lets the client stop reconnecting, which it does once it is closed and holds no lock. */
  end() {
    this.locks.forEach((lock) => lock.detach())
    this.client?.close()
  }

  /** Runs `body` in an `await using` block of the lock. */
  async using(op, body) {
    const lock = this.locks.get(op)
    this.locks.delete(op)

    try {
      await using _scope = lock
      body()
    } catch (error) {
      // The body's error takes precedence over a failed release.
      throw error instanceof SuppressedError ? error.suppressed : error
    }
  }

  /** Resolves to the lock once the body of `withLock` runs. The body waits for `exit_scope`. */
  enterScope(op, key, options) {
    return new Promise((entered, failed) => {
      const body = (lock) =>
        new Promise((endBody) => {
          this.scopes.set(op, () => {
            endBody()
            return scope
          })
          entered(lock)
        })

      const scope = this.client.withLock(key, options, body)
      scope.catch(failed)
    })
  }

  lockOptions({ op, positional, options, signal }) {
    const result = {
      leaseMs: optionalNumber(options.lease),
      maxHoldMs: optionalNumber(options.max_hold),
      onLost: (reason) => this.report(op, `lost ${reason}`),
      signal,
    }

    if (options.wait) result.waitMs = Number(options.wait)
    if (options.deadline) result.deadline = performance.now() + Number(options.deadline)
    if (positional.includes('keep_alive')) result.keepAlive = true
    if (positional.includes('shared')) result.shared = true
    if (options.limit) result.limit = Number(options.limit)
    if (options.weight) result.weight = Number(options.weight)
    if (options.value) result.value = decodeKey(options.value)
    if (options.min_hold) result.minHoldMs = Number(options.min_hold)
    if (options.release_after_disconnect) {
      result.releaseAfterDisconnectMs = Number(options.release_after_disconnect)
    }
    return result
  }

  /** Starts a command that acquires a lock. Resolves to null if a `try` finds the key held. */
  acquire(command) {
    const [first, second] = command.positional
    const key = decodeKey(first)
    const options = this.lockOptions(command)

    switch (command.verb) {
      case 'acquire':
        return this.client.acquire(key, options)
      case 'try':
        return this.client.tryAcquire(key, options)
      case 'acquire_all':
        return this.client.acquireAll(first.split(',').map(decodeKey), options)
      case 'attach':
        return this.client.attach(key, second, options)
      case 'campaign':
        return this.client.election(key).campaign(decodeKey(second), options)
      case 'enter_scope':
        return this.enterScope(command.op, key, options)
    }
  }

  /** Executes a command, and resolves to the text to report. */
  async execute(command) {
    const [first, second] = command.positional

    switch (command.verb) {
      case 'open':
        this.open(command.options)
        return 'open'
      case 'acquire':
      case 'try':
      case 'acquire_all':
      case 'attach':
      case 'campaign':
      case 'enter_scope': {
        const lock = await this.acquire(command)
        if (lock === null) return 'none'
        this.locks.set(command.op, lock)
        return `granted ${encode(lock.keyBytes)} ${lock.token}`
      }
      case 'locked':
        return `locked ${await this.client.locked(decodeKey(first))}`
      case 'evict':
      case 'evict_token':
        return `evicted ${await this.client.evict(decodeKey(first), second)}`
      case 'force_release':
        return `released ${await this.client.forceRelease(decodeKey(first))}`
      case 'leader':
        return formatLeader(await this.client.election(decodeKey(first)).leader())
      case 'observe':
        for await (const leader of this.client.election(decodeKey(first)).observe()) {
          this.report(command.op, formatLeader(leader))
        }
        return 'unreachable'
      case 'close':
        await this.client.close()
        return 'closed'
      default:
        return this.executeOnLock(command)
    }
  }

  /** Like `execute`, for the commands whose first operand is the operation that acquired a lock. */
  async executeOnLock({ verb, positional, options, signal }) {
    const [owner, key] = positional
    const lock = this.locks.get(owner)

    switch (verb) {
      case 'check':
        lock.check()
        return 'passed'
      case 'fence':
        lock.fenceSql('sqlite')
        return 'passed'
      case 'detach':
        return `token ${lock.detach()}`
      case 'token':
        return `token ${lock.tokenFor(key)}`
      case 'release': {
        // A release cannot be cancelled, so just stop waiting for it.
        const aborted = new Promise((resolve, reject) => {
          signal.addEventListener('abort', () => reject(signal.reason), { once: true })
        })
        const released = await Promise.race([lock.release(), aborted])
        return `released ${released}`
      }
      case 'renew':
        await lock.renew({ leaseMs: optionalNumber(options.lease), signal })
        return 'renewed'
      case 'wait_lost':
        return `ended ${await lock.waitLost({ signal })}`
      case 'remaining':
        return `remaining ${Math.floor(lock.remainingMs)}`
      case 'held':
        return `held ${lock.held}`
      case 'exit_scope': {
        // A lock that did not come from `enter_scope` gets a scope that ends at once.
        const exit = this.scopes.get(owner)
        if (exit) await exit()
        else await this.using(owner, () => {})
        return 'exited'
      }
      case 'fail_scope':
        await this.using(owner, () => {
          throw new ScopeError('scope')
        })
        return 'unreachable'
      default:
        return `unknown verb ${verb}`
    }
  }

  /** Cancels the operation `op`, or runs it and reports its result. */
  async handle(verb, op, words) {
    if (verb === 'cancel') {
      this.abortControllers.get(op)?.abort()
      return
    }

    const unknown = unknownOption(verb, words)
    if (unknown) {
      this.report(op, `unknown option ${unknown}`)
      return
    }

    const controller = new AbortController()
    this.abortControllers.set(op, controller)
    const command = { verb, op, ...parse(words), signal: controller.signal }
    try {
      const result = await this.execute(command)
      this.report(op, result)
    } catch (error) {
      this.report(op, formatError(error))
    }
  }
}

const contexts = new Map()
print('ready')

for await (const line of createInterface({ input: process.stdin })) {
  const [runId, verb, op, ...words] = line.split(' ')
  if (verb === 'exit') process.exit(0)
  if (verb === 'end') {
    contexts.get(runId)?.end()
    contexts.delete(runId)
    continue
  }

  if (!contexts.has(runId)) contexts.set(runId, new Context(runId))
  // Not awaited, because operations run concurrently.
  contexts.get(runId).handle(verb, op, words)
}
process.exit(0)
