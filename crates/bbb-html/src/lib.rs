//! The look of the pages: layout, components, charts, terminal output.
