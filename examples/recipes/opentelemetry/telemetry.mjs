// Adds waits for locks to an application's traces. Run with: node --import ./telemetry.mjs app.mjs

import { instrument } from 'fairlock/opentelemetry'

instrument()
