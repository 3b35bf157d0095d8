//! Reads an action from the CAS, compares two actions, and explains a cache miss.
