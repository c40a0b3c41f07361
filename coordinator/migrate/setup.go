// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import "encoding/json/v2"

// SetupState returns the setup's state file in its current form. The release e9ab25c stored the answer about
// jobs without its cluster, which is that of the data directory.
//
// It is no step of [Directory], because the setup reads its file before it starts a process that migrates the
// directory, and then replaces that file atomically.
func SetupState(file []byte, clusterID string) []byte {
	var state struct {
		Consent string `json:"job_consent"`
		Cluster string `json:"consent_cluster"`
	}
	if json.Unmarshal(file, &state) != nil || state.Consent == "" || state.Cluster != "" {
		return file
	}
	return withMember(file, "consent_cluster", clusterID)
}
