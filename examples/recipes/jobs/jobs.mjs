// Runs a job unless it is already running.

import { Client, WaitTimeout } from 'fairlock'

const client = new Client()

/** Calls job(lock) and resolves to true, or resolves to false if the key is held. */
export async function runOrSkip(key, job) {
  try {
    await client.withLock(key, { deadline: 0 }, job) // A past deadline tries once.
    return true
  } catch (error) {
    if (!(error instanceof WaitTimeout && error.key === key)) throw error
    console.log(`skipped ${key}`)
    return false
  }
}
