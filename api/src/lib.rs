//! The calls of a mounted Outrider volume.
