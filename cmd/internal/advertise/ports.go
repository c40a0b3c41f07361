// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advertise

import (
	"encoding/json"
	"net"
	"path/filepath"
	"strconv"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// PortsFile is the file in a data directory that holds its Ports.
const PortsFile = "ports.json"

// The keys of the listen addresses whose ports may be replaced.
const (
	AgentListen       = "agent.listen"
	CoordinatorListen = "coordinator.listen"
	EtcdListen        = "coordinator.etcd.client_listen"
)

// Ports holds replacements for default ports that other programs have taken, by the key of the listen address. A
// replacement acts as the default, so its host still follows the machine's address, and a setting still overrides it.
type Ports map[string]uint16

// ListPortOffsets returns the numbers that may be added to a default port, in order of preference. They are far apart,
// because SwarmUI's backends use the ports after 7820, and Windows reserves ports in blocks of 100. The results are
// below the range of ephemeral ports.
func ListPortOffsets() []uint16 { return []uint16{10000, 20000, 10500, 20500} }

// LoadPorts returns the saved replacements. A missing or damaged file has none.
func LoadPorts(dataDir string) Ports {
	var ports Ports
	raw, err := wholefile.Read(filepath.Join(dataDir, PortsFile))
	if err != nil || json.Unmarshal(raw, &ports) != nil || ports == nil {
		return Ports{}
	}
	return ports
}

// Save writes the replacements to a data directory.
func (p Ports) Save(dataDir string) error {
	raw, err := json.Marshal(p)
	if err != nil {
		return err
	}
	return wholefile.Bytes(filepath.Join(dataDir, PortsFile), wholefile.Private, append(raw, '\n'))
}

// Apply replaces the port of each listen address in cfg that no setting has changed.
func (p Ports) Apply(cfg *config.Config) {
	for key, listen := range ListenAddresses(cfg) {
		if port := p[key]; port != 0 && isDefault(cfg, key) {
			*listen = net.JoinHostPort(hostport.Host(*listen), strconv.Itoa(int(port)))
		}
	}
}

// ListenAddresses returns the fields of cfg whose ports may be replaced, by key.
func ListenAddresses(cfg *config.Config) map[string]*string {
	return map[string]*string{
		AgentListen:       &cfg.Agent.Listen,
		CoordinatorListen: &cfg.Coordinator.Listen,
		EtcdListen:        &cfg.Coordinator.Etcd.ClientListen,
	}
}
