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
} from '../../../bindings/node/index.mjs'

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

/** Returns the first word after the verb's operands that is not an option. */
function unknownOption(verb, words) {
  const known = verb === 'open' ? CLIENT_OPTIONS : CALL_OPTIONS
  const operands = { open: 0, attach: 2, campaign: 2, token: 2 }[verb] ?? 1
  return words.slice(operands).find((word) => word && !known.includes(word.replace(/=.*/, '=')))
}

class ScopeError extends Error {}

const report = (line) => process.stdout.write(`${line}\n`)

const PERCENT = 0x25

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

/** Decodes a key to a string if it is valid UTF-8, otherwise to a Buffer. */
function key(encoded) {
  const bytes = decode(encoded)
  const text = bytes.toString()
  return Buffer.from(text).equals(bytes) ? text : bytes
}

/** Percent-encodes spaces, control characters and the percent sign. */
function encode(key) {
  const escaped = []
  for (const byte of Buffer.from(key)) {
    if (byte <= 0x20 || byte === PERCENT || byte === 0x7f) {
      escaped.push(...Buffer.from(`%${byte.toString(16).toUpperCase().padStart(2, '0')}`))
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
  locks = new Map()
  /** The functions that end a `withLock` body. */
  scopes = new Map()
  aborts = new Map()

  constructor(runId) {
    this.runId = runId
  }

  report(op, text) {
    report(`${this.runId} ${op} ${text}`)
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
      connectTimeoutMs: options.connect_timeout && Number(options.connect_timeout),
      retryForMs: options.retry_for && Number(options.retry_for),
      followRedirects: options.follow_redirects,
    })
    return 'open'
  }

  granted(op, lock) {
    if (lock === null) return 'none'
    this.locks.set(op, lock)
    return `granted ${encode(lock.keyBytes)} ${lock.token}`
  }

  take(op) {
    const lock = this.locks.get(op)
    this.locks.delete(op)
    return lock
  }

  /** Emulates `await using`, which older Node versions cannot parse. */
  async scope(lock, body) {
    try {
      body()
    } catch (error) {
      await lock[Symbol.asyncDispose]().catch(() => {})
      throw error
    }
    await lock[Symbol.asyncDispose]()
  }

  /** Resolves to the lock once the body of `withLock` runs. */
  enterScope(op, key, options) {
    return new Promise((resolve, reject) => {
      const scope = this.client.withLock(
        key,
        options,
        (lock) =>
          new Promise((exit) => {
            this.scopes.set(op, () => {
              exit()
              return scope
            })
            resolve(lock)
          }),
      )
      scope.catch(reject)
    })
  }

  lockOptions(op, flags, options, signal) {
    return {
      leaseMs: options.lease && Number(options.lease),
      ...(options.wait && { waitMs: Number(options.wait) }),
      ...(options.deadline && { deadline: performance.now() + Number(options.deadline) }),
      ...(flags.includes('keep_alive') && { keepAlive: true }),
      ...(flags.includes('shared') && { shared: true }),
      ...(options.limit && { limit: Number(options.limit) }),
      ...(options.weight && { weight: Number(options.weight) }),
      ...(options.value && { value: key(options.value) }),
      ...(options.min_hold && { minHoldMs: Number(options.min_hold) }),
      ...(options.release_after_disconnect && {
        releaseAfterDisconnectMs: Number(options.release_after_disconnect),
      }),
      maxHoldMs: options.max_hold && Number(options.max_hold),
      onLost: (reason) => this.report(op, `lost ${reason}`),
      signal,
    }
  }

  async call(verb, op, flags, options, signal) {
    const [first, second] = flags
    const lockOptions = this.lockOptions(op, flags, options, signal)

    switch (verb) {
      case 'open':
        return this.open(options)
      case 'acquire':
        return this.granted(op, await this.client.acquire(key(first), lockOptions))
      case 'try':
        return this.granted(op, await this.client.tryAcquire(key(first), lockOptions))
      case 'acquire_all':
        return this.granted(
          op,
          await this.client.acquireAll(first.split(',').map(key), lockOptions),
        )
      case 'attach':
        return this.granted(op, await this.client.attach(key(first), second, lockOptions))
      case 'campaign':
        return this.granted(
          op,
          await this.client.election(key(first)).campaign(key(second), lockOptions),
        )
      case 'enter_scope':
        return this.granted(op, await this.enterScope(op, key(first), lockOptions))
      case 'check':
        this.locks.get(first).check()
        return 'passed'
      case 'detach':
        return `token ${this.locks.get(first).detach()}`
      case 'token':
        return `token ${this.locks.get(first).tokenFor(second)}`
      case 'locked':
        return `locked ${await this.client.locked(key(first))}`
      case 'force_release':
        return `released ${await this.client.forceRelease(key(first))}`
      case 'leader':
        return formatLeader(await this.client.election(key(first)).leader())
      case 'observe':
        for await (const leader of this.client.election(key(first)).observe()) {
          this.report(op, formatLeader(leader))
        }
        return 'unreachable'
      case 'release': {
        // A release cannot be cancelled, so just stop waiting for it.
        const aborted = new Promise((resolve, reject) => {
          signal.addEventListener('abort', () => reject(signal.reason), { once: true })
        })
        const released = await Promise.race([this.locks.get(first).release(), aborted])
        return `released ${released}`
      }
      case 'renew':
        await this.locks
          .get(first)
          .renew({ leaseMs: options.lease && Number(options.lease), signal })
        return 'renewed'
      case 'wait_lost':
        return `ended ${await this.locks.get(first).waitLost({ signal })}`
      case 'remaining':
        return `remaining ${Math.floor(this.locks.get(first).remainingMs)}`
      case 'held':
        return `held ${this.locks.get(first).held}`
      case 'exit_scope': {
        const exit = this.scopes.get(first)
        if (exit) await exit()
        else await this.scope(this.take(first), () => {})
        return 'exited'
      }
      case 'fail_scope':
        await this.scope(this.take(first), () => {
          throw new ScopeError('scope')
        })
        return 'unreachable'
      case 'close':
        await this.client.close()
        return 'closed'
      default:
        return `unknown verb ${verb}`
    }
  }

  async execute(verb, op, words) {
    if (verb === 'cancel') return this.aborts.get(op)?.abort()

    const unknown = unknownOption(verb, words)
    if (unknown) return this.report(op, `unknown option ${unknown}`)

    const flags = words.filter((word) => !word.includes('='))
    const options = Object.fromEntries(
      words
        .filter((word) => word.includes('='))
        .map((word) => {
          const at = word.indexOf('=')
          return [word.slice(0, at), word.slice(at + 1)]
        }),
    )

    const abort = new AbortController()
    this.aborts.set(op, abort)
    try {
      this.report(op, await this.call(verb, op, flags, options, abort.signal))
    } catch (error) {
      this.report(op, formatError(error))
    }
  }
}

const contexts = new Map()
report('ready')

for await (const line of createInterface({ input: process.stdin })) {
  const [runId, verb, op, ...words] = line.split(' ')
  if (verb === 'exit') process.exit(0)
  if (verb === 'end') {
    // A client stops reconnecting once it is closed and holds no lock.
    contexts.get(runId)?.locks.forEach((lock) => lock.detach())
    contexts.get(runId)?.client?.close()
    contexts.delete(runId)
    continue
  }

  if (!contexts.has(runId)) contexts.set(runId, new Context(runId))
  contexts.get(runId).execute(verb, op, words)
}
process.exit(0)
