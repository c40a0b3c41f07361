// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package setup implements the setup manager: the process that pairs a PC, supervises its `up` or
// `agent`, and removes distorch again. docs/reference/setup.md describes its behaviour.
//
// A Session runs the manager, or relays to the process that does. The manager owns the state. It gets
// its screens from the pure package flow, and acts on the PC through the interface system, which
// tests replace. Only the commands import this package.
package setup
