// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package deployspec builds a deployment spec from command-line flags and resolves references to
// models and LoRAs. The plan, deploy and run commands import it.
package deployspec
