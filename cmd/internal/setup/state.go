// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"encoding/json"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// folderName is the manager's folder in the data directory. It holds the files below and the program's copy.
const folderName = "setup-manager"

const (
	stateFile      = "state.json"
	lockFile       = "manager.lock"
	relayFile      = "relay.json"
	childLogFile   = "child.log"
	modelPathsFile = "model-paths.yaml"
)

// writeAdvice is the fix for a file that cannot be written.
const writeAdvice = "free some disk space, and check the folder's permissions"

// ComfyUI describes the installation that runs the node pack.
type ComfyUI struct {
	Python  string              `json:"python"`
	Dir     string              `json:"comfyui"`
	Folders map[string][]string `json:"folders"` // by kind
	URL     string              `json:"comfyui_url"`
	// GuestCommand starts a guest child. It is empty for a node pack that has no guests.
	GuestCommand []string `json:"guest_command,omitempty"`
}

// canRunJobs reports whether a ComfyUI, which may be nil, can run jobs.
func (c *ComfyUI) canRunJobs() bool { return c != nil && len(c.GuestCommand) > 0 }

// storedState is the content of stateFile. The node pack reads its role before the first click.
type storedState struct {
	Role       flow.Role `json:"role"`
	Inviter    string    `json:"inviter,omitempty"`
	Pairings   int       `json:"pairings"`
	HasPeers   bool      `json:"has_peers"`
	Connection string    `json:"connection,omitempty"` // contains a secret
	ComfyUI    *ComfyUI  `json:"comfyui,omitempty"`    // for a start at login
	// IsSinglePC is true from "Use this PC's GPUs" until another PC has joined.
	IsSinglePC bool `json:"single_pc,omitempty"`
	// JobConsent is the answer to whether the first PC may send jobs. It ends with the pairing.
	JobConsent flow.Consent `json:"job_consent,omitempty"`
	// AllowsAllNodes is the separate consent to all installed nodes. It ends with JobConsent.
	AllowsAllNodes bool `json:"allows_all_nodes,omitempty"`
	// RecipeID is the consent to distorch's own ComfyUI and its packs. It ends with the pairing.
	RecipeID string `json:"recipe_id,omitempty"`
	// ConsentCluster is the id of the cluster that has these answers.
	ConsentCluster string `json:"consent_cluster,omitempty"`
	// isInviting is true while a single PC waits for another one. It is not saved, so a restart closes the network.
	isInviting bool
}

func (s storedState) allowsAllNodes() bool { return s.AllowsAllNodes && s.JobConsent == flow.Allowed }

// keepConsentOnlyFor ends the answers for another cluster. `distorch leave` and `distorch join` bypass the setup.
func (s *storedState) keepConsentOnlyFor(cluster string) {
	if s.JobConsent == "" || cluster == "" {
		return
	}
	if s.ConsentCluster != cluster {
		s.JobConsent, s.AllowsAllNodes, s.RecipeID = "", false, ""
	}
	s.ConsentCluster = cluster
}

// readState decodes stateFile into s. clusterID is that of the data directory.
func readState(folder, clusterID string, s *storedState) error {
	raw, err := wholefile.Read(filepath.Join(folder, stateFile))
	if err != nil {
		return err
	}
	return json.Unmarshal(migrate.SetupState(raw, clusterID), s)
}

func readJSON(folder, name string, value any) error {
	raw, err := wholefile.Read(filepath.Join(folder, name))
	if err != nil {
		return err
	}
	return json.Unmarshal(raw, value)
}

func writeJSON(folder, name string, value any) error {
	raw, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	return wholefile.Bytes(filepath.Join(folder, name), wholefile.Private, append(raw, '\n'))
}

func exists(path ...string) bool {
	_, err := os.Lstat(filepath.Join(path...))
	return err == nil
}
