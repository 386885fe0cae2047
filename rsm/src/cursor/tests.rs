//! Tests of the cursor table.
