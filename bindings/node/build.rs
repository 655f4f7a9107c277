//! Configures the linker: the host process provides the Node-API symbols.

fn main() {
    napi_build::setup();
}
