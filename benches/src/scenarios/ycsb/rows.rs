//! The keys and values of the rows, and YCSB's ways to choose among them.

/// The skew of YCSB's Zipfian distribution.
const THETA: f64 = 0.99;
/// The random bytes from which values are cut.
const POOL_BYTES: usize = 4 << 20;

/// Keys are hashed, so rows with neighbouring numbers are far apart.
pub(super) fn key(row: u64) -> Vec<u8> {
    format!("user{:020}", fastrand::Rng::with_seed(row).u64(..)).into_bytes()
}

pub(super) struct Values {
    pool: Vec<u8>,
    bytes: usize,
}

impl Values {
    pub(super) fn new(bytes: usize) -> Self {
        let mut pool = vec![0; POOL_BYTES];
        fastrand::fill(&mut pool);
        Self { pool, bytes }
    }

    /// The row's number, and then the same random bytes twice.
    pub(super) fn new_value(&self, row: u64) -> Vec<u8> {
        let rest = self.bytes - size_of::<u64>();
        let half = &self.pool[fastrand::usize(..POOL_BYTES - rest)..][..rest.div_ceil(2)];
        [&row.to_le_bytes(), half, &half[..rest / 2]].concat()
    }

    pub(super) fn is_of_row(&self, value: &[u8], row: u64) -> bool {
        value.len() == self.bytes && value.starts_with(&row.to_le_bytes())
    }
}

/// Draws ranks by the method of Gray et al., "Quickly Generating Billion-Record Synthetic Databases", as YCSB does.
pub(super) struct Zipfian {
    items: f64,
    zeta: f64,
    eta: f64,
}

impl Zipfian {
    pub(super) fn new(items: u64) -> Self {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum::<f64>();
        let (zeta_two, zeta, items) = (zeta(2), zeta(items), items as f64);
        Self { items, zeta, eta: (1.0 - (2.0 / items).powf(1.0 - THETA)) / (1.0 - zeta_two / zeta) }
    }

    /// Rank 0 is the most frequent.
    pub(super) fn rank(&self) -> u64 {
        let uniform = fastrand::f64();
        match uniform * self.zeta {
            ..1.0 => 0,
            scaled if scaled < 1.0 + 0.5_f64.powf(THETA) => 1,
            _ => {
                let fraction = (self.eta * (uniform - 1.0) + 1.0).powf(1.0 / (1.0 - THETA));
                (self.items * fraction).min(self.items - 1.0) as u64
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundredth_of_the_rows_gets_about_three_fifths_of_the_requests() {
        fastrand::seed(1);
        let zipfian = Zipfian::new(100_000);
        let frequent = (0..100_000).filter(|_| zipfian.rank() < 1_000).count();
        assert!((58_000..64_000).contains(&frequent), "{frequent}");
    }
}
