//! Checks that the committed Rust code of the protocol belongs to these protocol files. It isn't generated here,
//! because every build of thrifty would then have to compile the generator and its dependencies first.

include!("proto/checksum.rs");

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=proto");
    if checksum(Path::new("proto"))? != std::fs::read_to_string("proto/generated.checksum")? {
        println!("cargo:error=the files in proto have changed: run `cargo run --package generate`");
    }
    Ok(())
}
