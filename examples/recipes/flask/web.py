"""Run with: gunicorn --worker-class gevent --workers 2 web:app"""

import accounts
import fairlock
import flask
import psycopg

app = flask.Flask(__name__)
client = fairlock.Client()


@app.post("/accounts/<int:account>/deposit")
def deposit(account):
    amount = flask.request.json["amount"]
    with (
        client.lock(f"account:{account}", wait=5, raise_on_lost=False) as lock,
        psycopg.connect() as db,
    ):
        return {"balance": accounts.deposit(db, lock, account, amount)}


@app.errorhandler(fairlock.WaitTimeout)
@app.errorhandler(fairlock.ConnectionFailed)
@app.errorhandler(fairlock.ClientClosed)
@app.errorhandler(fairlock.StaleToken)
def try_again(error):
    # No deposit was committed, so the request is safe to repeat.
    app.logger.warning("%s", error)
    return "try again later", 503, {"Retry-After": "1"}
