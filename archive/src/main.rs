//! The program `outrider-archive`.

fn main() {}
