// Requests to the node's JSON endpoints.

/** @import { Key } from 'page/json.js' */

export const POLL_MS = 1000
const TIMEOUT_MS = 5000

export class NetworkError extends Error {}

/**
 * @template T
 * @param {string} path
 * @returns {Promise<T>}
 */
export async function fetchJson(path) {
  // `fetch` rejects a URL with credentials, which a relative one would inherit from the page.
  const url = new URL(path, location.origin + location.pathname)

  let response
  let text
  try {
    response = await fetch(url, {
      cache: 'no-store',
      signal: AbortSignal.timeout(TIMEOUT_MS),
    })
    text = await response.text()
  } catch (error) {
    throw new NetworkError(
      error instanceof TypeError ? 'connection failed' : `timed out after ${TIMEOUT_MS / 1000} s`,
    )
  }

  if (!response.ok) throw new Error(`HTTP ${response.status}: ${errorReason(text)}`)
  return JSON.parse(text)
}

/**
 * Returns the reason in the body of an error response, which is JSON or plain text.
 *
 * @param {string} body
 * @returns {string}
 */
function errorReason(body) {
  try {
    return JSON.parse(body).error
  } catch {
    return body.trim()
  }
}

/**
 * Fetches `path(spelling)` for each spelling of a key, until a response has a match. Returns that
 * spelling and response, or else the last ones.
 *
 * @template Page
 * @param {Key[]} spellings At least one.
 * @param {(spelling: Key) => string} path
 * @param {(page: Page) => boolean} hasMatch
 * @returns {Promise<{ spelling: Key, page: Page }>}
 */
export async function fetchFirstMatch([spelling, ...others], path, hasMatch) {
  /** @type {Page} */
  const page = await fetchJson(path(spelling))
  if (hasMatch(page) || others.length === 0) return { spelling, page }
  return fetchFirstMatch(others, path, hasMatch)
}
