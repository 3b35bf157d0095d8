//! Empty. The manifest says what this package is for.
