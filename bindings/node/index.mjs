import fairlock from './index.js'

export const {
  Client,
  Lock,
  Election,
  Server,
  FairlockError,
  WaitTimeout,
  ConnectionFailed,
  Refused,
  LockLost,
  ReleaseUnconfirmed,
  StaleToken,
  ClientClosed,
  ServerError,
} = fairlock
