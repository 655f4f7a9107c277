//! Packs completions into one flat array, which `drain` in `lib/queue.js` unpacks.
//!
//! Each completion is its call's id, a count, and that many values. A count of zero is followed by
//! an error instead. Each property or element that Node-API sets is a call into V8, but one call
//! can pass many arguments. So there are no objects or nested arrays, and the array is filled by
//! calling its `push` method.

use crate::error::ErrorInfo;
use crate::queue::CallId;
use fairlock::__internal::queue::LockNumber;
use fairlock::Lock;
use napi::bindgen_prelude::{Array, Function, JsValuesTupleIntoVec, ToNapiValue, Unknown};
use napi::{Env, JsValue, sys};

/// The limit on the arguments of one call, which must fit on the stack.
const MAX_ARGUMENTS: usize = 1024;
/// The number of elements in the completion of a lock with one key.
const GRANT_LEN: usize = 5;

/// JavaScript's `Array.prototype.push`.
pub(crate) type Push<'a> = Function<'a, Arguments, Unknown<'a>>;

/// Any number of arguments.
pub(crate) struct Arguments(Vec<sys::napi_value>);

impl JsValuesTupleIntoVec for Arguments {
    fn into_vec(self, _: sys::napi_env) -> napi::Result<Vec<sys::napi_value>> {
        Ok(self.0)
    }
}

/// The completions that one drain delivers.
pub(crate) struct Batch<'a> {
    env: &'a Env,
    elements: Vec<Unknown<'a>>,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(env: &'a Env, completions: usize) -> Self {
        let elements = Vec::with_capacity(completions * GRANT_LEN);
        Self { env, elements }
    }

    pub(crate) fn env(&self) -> &'a Env {
        self.env
    }

    pub(crate) fn add_value(&mut self, id: CallId, value: impl ToNapiValue) -> napi::Result<()> {
        self.begin(id, 1)?;
        self.push(value)
    }

    pub(crate) fn add_error(&mut self, id: CallId, error: ErrorInfo) -> napi::Result<()> {
        self.begin(id, 0)?;
        self.push(error)
    }

    /// Adds the values `handle, key, token, key, token, ...` for `unpackGrant` in `lib/lock.js`,
    /// with each byte of a key as one Latin-1 character.
    pub(crate) fn add_grant(
        &mut self,
        id: CallId,
        handle: LockNumber,
        lock: &Lock,
    ) -> napi::Result<()> {
        self.begin(id, 1 + 2 * lock.tokens().count())?;
        self.push(handle as i64)?;
        for (key, token) in lock.tokens() {
            self.push(self.env.create_string_latin1(key)?)?;
            self.push(token.get())?;
        }
        Ok(())
    }

    pub(crate) fn into_array(self, push: Push<'a>) -> napi::Result<Array<'a>> {
        let array = self.env.create_array(0)?;
        for chunk in self.elements.chunks(MAX_ARGUMENTS) {
            let arguments = chunk.iter().map(JsValue::raw).collect();
            push.apply(array, Arguments(arguments))?;
        }
        Ok(array)
    }

    fn begin(&mut self, id: CallId, count: usize) -> napi::Result<()> {
        self.push(id)?;
        self.push(count as u32)
    }

    fn push(&mut self, element: impl ToNapiValue) -> napi::Result<()> {
        self.elements.push(element.into_unknown(self.env)?);
        Ok(())
    }
}
