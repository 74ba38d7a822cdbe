//! The version of Linux.

/// A kernel's release, as uname(2) gives it.
#[derive(Debug)]
pub struct Kernel(pub String);

impl Kernel {
    /// That of this host.
    #[must_use]
    pub fn running() -> Kernel {
        Kernel(rustix::system::uname().release().to_string_lossy().into_owned())
    }

    /// The whole text.
    #[must_use]
    pub fn release(&self) -> &str {
        &self.0
    }

    /// Whether it is older than this major and minor version.
    #[must_use]
    pub fn is_before(&self, version: (u32, u32)) -> bool {
        let mut numbers = self.0.split(|c: char| !c.is_ascii_digit());
        let mut next = || numbers.next().and_then(|it| it.parse().ok()).unwrap_or(0);
        (next(), next()) < version
    }
}
