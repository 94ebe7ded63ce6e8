//! Generates the Rust code of the protocol in `crates/wire/src/generated`. Run it after each change in `proto`:
//! `cargo run --package generate`. With a folder as its argument, it writes there instead.
//!
//! The generated code is committed, so that builds of thrifty don't have to compile the generator and its dependencies.

use protox::prost::Message;
use std::error::Error;

// A link to the file that build.rs uses. `cargo package` packs nothing from outside of this folder.
include!("checksum.rs");

fn main() -> Result<(), Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (generated, checksum_folder) = match std::env::args_os().nth(1) {
        Some(folder) => (folder.clone().into(), folder.into()),
        None => (root.join("crates/wire/src/generated"), root.join("proto")),
    };
    // protox is written in Rust, so that no protoc has to be installed.
    let descriptors = protox::compile(FILES, [root.join("proto")])?;
    std::fs::write(generated.join("thrifty.bin"), descriptors.encode_to_vec())?;
    std::fs::write(checksum_folder.join("generated.checksum"), checksum(&root.join("proto"))?)?;
    tonic_prost_build::configure()
        .out_dir(generated)
        .bytes(".")
        // Few requests have one, and it would make all of them larger.
        .boxed(".thrifty.store.v1.ForwardedRequest.step")
        .boxed(".thrifty.store.v1.ForwardedRequest.offer")
        // They would make all questions or answers of a link larger.
        .boxed(".thrifty.store.v1.Question.ask.forward")
        .boxed(".thrifty.store.v1.Question.ask.redis")
        .boxed(".thrifty.store.v1.Answer.answer.redis")
        .codec_path("crate::bounded::Bounded")
        .server_mod_attribute(".", r#"#[cfg(feature = "location")]"#)
        .compile_fds(descriptors)?;
    Ok(())
}
