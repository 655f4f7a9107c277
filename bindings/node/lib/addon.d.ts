// The interface of the addon, against which the JavaScript is type-checked. src/ documents it.

import type * as api from '../index.js'

export type CallId = number
export type Handle = number

declare const completesWith: unique symbol

/**
 * The result of a method that starts an operation, which completes with a `T` under its call id.
 * The value is `undefined`; the type only passes `T` on to `call` and `submit` in queue.js.
 */
export interface Started<T> {
  readonly [completesWith]: T
}

/** Starts an operation under the given id. */
export type Start<T> = (id: CallId) => Started<T>

/** An error that the addon throws has only `code` and `message`. */
export interface ErrorInfo {
  code: string
  message: string
  serverCode?: api.Refused['serverCode']
  reason?: api.LockLost['reason']
  keyBytes?: Uint8Array
  isRetryable?: boolean
  holder?: api.HeldLock
  position?: number
}

/** The handle, and then the key and the token of each entry. */
export type PackedGrant = [Handle, ...(string | bigint)[]]

export type AnyLogRecord = api.LogRecord | api.LockLogRecord

type Keys = api.Key | api.Key[]
type Value = api.AcquireOptions['value']

interface KeyAndToken {
  key: api.Key
  token: bigint
}

interface LocksQuery {
  prefix: api.Key
  after: api.Key | undefined
  limit: number | undefined
}

export class CompletionQueue {
  constructor(onReady: () => void)

  drain(push: (...elements: unknown[]) => number): unknown[]
  uncork(): void
  cancel(id: CallId): void
  nextLog(): AnyLogRecord | null
  nextLogAtExit(): AnyLogRecord | null
  setReferenced(referenced: boolean): void
}

export class Client {
  constructor(
    queue: CompletionQueue,
    options: api.ClientOptions,
    environment: Record<string, string>,
  )

  connected(id: CallId): Started<void>
  servers(): string[]
  close(id: CallId): Started<void>

  acquire(id: CallId, keys: Keys, options: Float64Array, value: Value): Started<PackedGrant>
  tryAcquire(
    id: CallId,
    keys: Keys,
    options: Float64Array,
    value: Value,
  ): Started<PackedGrant | null>
  attach(id: CallId, grant: KeyAndToken, options: Float64Array, value: Value): Started<PackedGrant>
  campaign(id: CallId, key: api.Key, options: Float64Array, value: Value): Started<PackedGrant>

  release(id: CallId, grant: KeyAndToken): Started<boolean>
  evict(id: CallId, key: api.Key): Started<boolean>
  evictToken(id: CallId, grant: KeyAndToken): Started<boolean>
  forceRelease(id: CallId, key: api.Key): Started<boolean>
  renew(id: CallId, grant: KeyAndToken, leaseMs: number): Started<boolean>

  leader(id: CallId, key: api.Key): Started<api.Leader | null>
  leaderChanged(id: CallId, key: api.Key, known: bigint | undefined): Started<api.Leader | null>
  locked(id: CallId, key: api.Key): Started<boolean>
  inspect(id: CallId, key: api.Key): Started<api.HeldLock | number>
  holders(id: CallId, key: api.Key, limit: number | undefined): Started<api.Holders>
  waiters(id: CallId, key: api.Key, limit: number | undefined): Started<api.Waiters>
  locks(id: CallId, query: LocksQuery): Started<api.LockPage>
  status(id: CallId): Started<api.Status>
}

export interface AllFenceSql extends api.FenceSql {
  mark: string | undefined
  verify: string
}

export class Locks {
  constructor(queue: CompletionQueue)

  leaseMs(handle: Handle): number
  remainingMs(handle: Handle): number
  isHeld(handle: Handle): boolean
  lostError(handle: Handle): ErrorInfo | null
  check(handle: Handle): ErrorInfo | null

  fenceSql(handle: Handle, dialect: api.SqlDialect): AllFenceSql
  explainFenceError(
    handle: Handle,
    failure: { dialect: api.SqlDialect; message: string },
  ): { explanation?: string; error?: ErrorInfo }

  waitLost(id: CallId, handle: Handle): Started<ErrorInfo | null>
  renew(id: CallId, handle: Handle, leaseMs: number | undefined): Started<void>
  release(id: CallId, handle: Handle): Started<boolean | number>
  finish(id: CallId, handle: Handle): Started<boolean | number>

  detach(handle: Handle): void
  discard(handle: Handle): void
  collect(handle: Handle): void
}

export type Settings = Record<string, string | number | boolean>

export class Server {
  private constructor()

  static optionNames(): (keyof api.ServerOptions)[]
  static freeAddress(): string
  static start(id: CallId, queue: CompletionQueue, settings: Settings): Started<Server>

  address(): string
  stop(id: CallId, graceful: boolean): Started<void>
}
