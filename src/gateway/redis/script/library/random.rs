//! `math.random` and `math.randomseed`.
//!
//! Lua's own share one state in the process. Here each run of a script has its own, which follows from the seed of its
//! [program](thrifty_core::transaction::Program::seed). So a script that names a key at random meets the same one again.

use super::super::Run;
use super::super::failure::Failure;
use mlua::{Lua, Variadic};
use thrifty_redis::number::Random;

/// So many numbers from 0 to 1 have equal distances as floats.
const FRACTIONS: usize = 1 << 53;

pub(super) fn random(lua: &Lua, bounds: Variadic<f64>) -> mlua::Result<f64> {
    let (first, last) = match bounds[..] {
        [] => return Ok(below(lua, FRACTIONS) as f64 / FRACTIONS as f64),
        [last] => (1.0, last.trunc()),
        [first, last] => (first.trunc(), last.trunc()),
        _ => return Err(Failure::Lua("wrong number of arguments".into()).into()),
    };
    if first <= last {
        return Ok(first + below(lua, (last - first + 1.0) as usize) as f64);
    }
    Err(Failure::Lua(format!("bad argument #{} to 'random' (interval is empty)", bounds.len())).into())
}

pub(super) fn seed(lua: &Lua, seed: f64) -> mlua::Result<()> {
    if let Some(mut run) = lua.app_data_mut::<Run>() {
        run.random = Random(seed as i64 as u64);
    }
    Ok(())
}

fn below(lua: &Lua, end: usize) -> usize {
    lua.app_data_mut::<Run>().map_or(0, |mut run| run.random.below(end))
}
