//! Build events: parsing, redaction, storage, and the model of a build.
