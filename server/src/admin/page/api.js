// Requests to the node's JSON endpoints.

const POLL_MS = 1000
const TIMEOUT_MS = 5000

class NetworkError extends Error {}

async function fetchJson(path) {
  let response
  let text
  try {
    response = await fetch(path, {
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

/** Returns the reason in the body of an error response, which is JSON or plain text. */
function errorReason(body) {
  try {
    return JSON.parse(body).error
  } catch {
    return body.trim()
  }
}
