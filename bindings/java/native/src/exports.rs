//! The native methods of `Native.java`.
//!
//! A JNI function can block until a safepoint ends, or forever once the JVM exits. This library
//! therefore calls JNI functions only here, while it holds no mutex.

#![allow(unsafe_code, reason = "the JVM finds native methods by their symbols")]

use crate::queue::{self, QUEUE};
use crate::wire::{Reply, Value};
use jni::EnvUnowned;
use jni::errors::{Result, ThrowRuntimeExAndDefault};
use jni::objects::{JByteArray, JClass};
use jni::sys::jlong;

#[unsafe(no_mangle)]
extern "system" fn Java_io_fairlock_Native_call<'a>(
    mut env: EnvUnowned<'a>,
    _: JClass<'a>,
    request: JByteArray<'a>,
) -> JByteArray<'a> {
    env.with_env(|env| {
        let request = env.convert_byte_array(&request)?;
        let reply = crate::call(Value::new(&request)).unwrap_or_else(Reply::from);
        env.byte_array_from_slice(reply.as_bytes())
    })
    .resolve::<ThrowRuntimeExAndDefault>()
}

#[unsafe(no_mangle)]
extern "system" fn Java_io_fairlock_Native_submit<'a>(
    mut env: EnvUnowned<'a>,
    _: JClass<'a>,
    id: jlong,
    request: JByteArray<'a>,
) {
    env.with_env(|env| -> Result<()> {
        let request = env.convert_byte_array(&request)?;
        if let Err(failure) = crate::submit(id as u64, Value::new(&request)) {
            queue::complete(id as u64, failure.into());
        }
        Ok(())
    })
    .resolve::<ThrowRuntimeExAndDefault>();
}

#[unsafe(no_mangle)]
extern "system" fn Java_io_fairlock_Native_cancel<'a>(
    mut env: EnvUnowned<'a>,
    _: JClass<'a>,
    id: jlong,
) {
    env.with_env(|_| -> Result<()> {
        QUEUE.cancel(id as u64);
        Ok(())
    })
    .resolve::<ThrowRuntimeExAndDefault>();
}

#[unsafe(no_mangle)]
extern "system" fn Java_io_fairlock_Native_poll<'a>(
    mut env: EnvUnowned<'a>,
    _: JClass<'a>,
) -> JByteArray<'a> {
    env.with_env(|env| env.byte_array_from_slice(&queue::poll()))
        .resolve::<ThrowRuntimeExAndDefault>()
}

/// Keeps the library loaded until the process exits. `build.rs` gives the reason.
#[cfg(windows)]
#[unsafe(no_mangle)]
extern "system" fn JNI_OnLoad(_: *mut jni::sys::JavaVM, _: *mut ()) -> jni::sys::jint {
    #[link(name = "kernel32")]
    unsafe extern "system" {
        fn GetModuleHandleExW(flags: u32, address: *const (), module: *mut *mut ()) -> i32;
    }

    const PIN: u32 = 1;
    const FROM_ADDRESS: u32 = 4;

    let mut module = std::ptr::null_mut();
    // SAFETY: the address is in this library, and `module` is writable.
    unsafe { GetModuleHandleExW(PIN | FROM_ADDRESS, JNI_OnLoad as *const (), &mut module) };

    jni::sys::JNI_VERSION_1_8
}
