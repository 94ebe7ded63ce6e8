//! MD5 of several short keys at once, as in RFC 1321.
//!
//! Each step of MD5 needs the result of the one before, so one key leaves most of a processor idle. Here each key has a
//! *lane*. The compiler turns the loop over the lanes into vector instructions, which takes a third of the time.

/// The number of keys that are hashed together.
pub(super) const LANES: usize = 8;

/// The longest key that fits into one block, beside its padding and its length.
pub(super) const MAX_KEY_BYTES: usize = 55;

const INITIAL: [u32; 4] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];

/// For each round, the rotations of four consecutive steps.
const ROTATIONS: [[u32; 4]; 4] = [[7, 12, 17, 22], [5, 9, 14, 20], [4, 11, 16, 23], [6, 10, 15, 21]];

/// For step `i`, the integer part of 2^32 * |sin(i + 1)|.
#[rustfmt::skip]
const SINES: [u32; 64] = [
    0xd76a_a478, 0xe8c7_b756, 0x2420_70db, 0xc1bd_ceee, 0xf57c_0faf, 0x4787_c62a, 0xa830_4613, 0xfd46_9501,
    0x6980_98d8, 0x8b44_f7af, 0xffff_5bb1, 0x895c_d7be, 0x6b90_1122, 0xfd98_7193, 0xa679_438e, 0x49b4_0821,
    0xf61e_2562, 0xc040_b340, 0x265e_5a51, 0xe9b6_c7aa, 0xd62f_105d, 0x0244_1453, 0xd8a1_e681, 0xe7d3_fbc8,
    0x21e1_cde6, 0xc337_07d6, 0xf4d5_0d87, 0x455a_14ed, 0xa9e3_e905, 0xfcef_a3f8, 0x676f_02d9, 0x8d2a_4c8a,
    0xfffa_3942, 0x8771_f681, 0x6d9d_6122, 0xfde5_380c, 0xa4be_ea44, 0x4bde_cfa9, 0xf6bb_4b60, 0xbebf_bc70,
    0x289b_7ec6, 0xeaa1_27fa, 0xd4ef_3085, 0x0488_1d05, 0xd9d4_d039, 0xe6db_99e5, 0x1fa2_7cf8, 0xc4ac_5665,
    0xf429_2244, 0x432a_ff97, 0xab94_23a7, 0xfc93_a039, 0x655b_59c3, 0x8f0c_cc92, 0xffef_f47d, 0x8584_5dd1,
    0x6fa8_7e4f, 0xfe2c_e6e0, 0xa301_4314, 0x4e08_11a1, 0xf753_7e82, 0xbd3a_f235, 0x2ad7_d2bb, 0xeb86_d391,
];

/// The digests of up to [`LANES`] keys of up to [`MAX_KEY_BYTES`], as big-endian numbers.
pub(super) fn digests(keys: &[&[u8]]) -> [u128; LANES] {
    let mut words = [[0; LANES]; 16];
    for (lane, key) in keys.iter().enumerate().take(LANES) {
        let mut block = [0; 64];
        block[..key.len()].copy_from_slice(key);
        block[key.len()] = 0x80;
        block[56..].copy_from_slice(&(8 * key.len() as u64).to_le_bytes());
        for (word, bytes) in words.iter_mut().zip(block.as_chunks().0) {
            word[lane] = u32::from_le_bytes(*bytes);
        }
    }
    let states = compress(&words);
    std::array::from_fn(|lane| {
        states.iter().fold(0, |all, word| all << 32 | u128::from(word[lane].swap_bytes()))
    })
}

/// The state of each lane after its block. Inlined, it would lose its vector instructions.
#[inline(never)]
fn compress(words: &[[u32; LANES]; 16]) -> [[u32; LANES]; 4] {
    let mut states = [[0; LANES]; 4];
    for lane in 0..LANES {
        let mut state = INITIAL;
        let mut round = |round: usize, mix: fn(u32, u32, u32) -> u32, stride: usize, first: usize| {
            for step in 0..16 {
                let [a, b, c, d] = state;
                let word = words[(first + stride * step) % 16][lane];
                let sum =
                    a.wrapping_add(mix(b, c, d)).wrapping_add(SINES[16 * round + step]).wrapping_add(word);
                state = [d, b.wrapping_add(sum.rotate_left(ROTATIONS[round][step % 4])), b, c];
            }
        };
        round(0, |b, c, d| d ^ (b & (c ^ d)), 1, 0);
        round(1, |b, c, d| c ^ (d & (b ^ c)), 5, 1);
        round(2, |b, c, d| b ^ c ^ d, 3, 5);
        round(3, |b, c, d| c ^ (b | !d), 7, 0);
        for at in 0..4 {
            states[at][lane] = state[at].wrapping_add(INITIAL[at]);
        }
    }
    states
}
