"""Shows that the comparison with etcd reads go-ycsb's final figures, and reports no run that had errors."""

import unittest

from compare import RunError
from etcd import Figures, cells


def line(name: str, requests: int, per_s: float, p999_us: int) -> str:
    return (
        f"{name:6} - Takes(s): 2.0, Count: {requests}, OPS: {per_s}, Avg(us): 1, Min(us): 2, Max(us): 3, 50th(us): 4, "
        f"90th(us): 5, 95th(us): 6, 99th(us): 7, 99.9th(us): {p999_us}, 99.99th(us): 9\n"
    )


PROGRESS = line("TOTAL", 100, 10.0, 1)
FINISHED = f"{PROGRESS}Run finished, takes 2s\n{line('READ', 50, 25.2, 2)}"


class Parsing(unittest.TestCase):
    def test_the_last_total_counts(self) -> None:
        output = FINISHED + line("TOTAL", 100, 50.5, 12_500) + line("UPDATE", 50, 25.3, 3)
        self.assertEqual(Figures.parse(output, 100), Figures(50.5, 12.5))

    def test_an_incomplete_run_has_no_figures(self) -> None:
        failed = FINISHED + line("READ_ERROR", 1, 0.5, 1) + line("TOTAL", 100, 50.0, 1)
        for output in ["", PROGRESS, FINISHED, FINISHED + line("TOTAL", 99, 50.0, 1), failed]:
            with self.subTest(output):
                self.assertRaises(RunError, Figures.parse, output, 100)

    def test_ratios_are_our_median_over_that_of_etcd(self) -> None:
        ours = [Figures(9_000, 5), Figures(3_000, 1), Figures(2_000, 2)]
        rates = ["3,000 (2,000 to 9,000)", "1,000 (1,000 to 1,000)", "3.00"]
        self.assertEqual(cells(ours, [Figures(1_000, 8)]), [*rates, "2.0 (1.0 to 5.0)", "8.0 (8.0 to 8.0)", "0.25"])
