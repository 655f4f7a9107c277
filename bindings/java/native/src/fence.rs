//! The native half of `Fence.java`.

use crate::error::Result;
use crate::table::Table;
use crate::wire::{Decoder, Reply};
use fairlock::Fence;
use std::sync::Arc;

static FENCES: Table<Arc<Fence>> = Table::new();

pub(crate) fn call(method: &str, mut request: Decoder<'_>) -> Result<Reply> {
    if method == "new" {
        return Ok(Reply::of(FENCES.insert(Arc::new(Fence::new()))));
    }
    let number = request.number();
    let fence = FENCES.get(number).expect("the fence was freed");
    match method {
        "highest" => return Ok(Reply::of(fence.highest(request.bytes()))),
        "check" => fence.check(request.bytes(), request.token()?)?,
        "check_shared" => fence.check_shared(request.bytes(), request.token()?)?,
        "forget" => fence.forget(request.bytes()),
        "free" => drop(FENCES.remove(number)),
        _ => unreachable!("unknown method {method}"),
    }
    Ok(Reply::of(()))
}
