use std::path::Path;

/// The protocol files.
const FILES: [&str; 3] = ["thrifty/group/v1/group.proto", "thrifty/location/v1/location.proto", "thrifty/store/v1/store.proto"];

/// The checksum of the protocol files in this folder (FNV-1a). Line ends don't count, because Git may change them.
fn checksum(proto: &Path) -> std::io::Result<String> {
    let mut sum = 0xcbf2_9ce4_8422_2325_u64;
    for file in FILES {
        for byte in std::fs::read(proto.join(file))?.into_iter().filter(|byte| *byte != b'\r') {
            sum = (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    Ok(format!("{sum:016x}\n"))
}
