// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/cmd/internal/advertise"
)

const defaultPort = 7801

// DefaultPort is the first port to try for a typed address that has none.
const DefaultPort = "7801"

var (
	hostPattern = regexp.MustCompile(`^[\w.:%-]{1,253}$`)
	// leadingZeros matches the padding of a number in an IPv4 address, which some routers display.
	leadingZeros     = regexp.MustCompile(`\b0+(\d)`)
	numericPattern   = regexp.MustCompile(`^[\d.]+$`)
	spacedSeparators = regexp.MustCompile(`\s*([.:])\s*`)
	schemePattern    = regexp.MustCompile(`(?i)^https?://`)
)

// ParseAddress returns host:port for a typed host name, IP address or URL, or ErrAddress.
func ParseAddress(text string) (string, error) {
	addresses, err := listAddresses(text)
	if err != nil {
		return "", err
	}
	return addresses[0], nil
}

// listAddresses returns the addresses at which the PC that a text names may invite. Without a port, these have the
// default port and its replacements. The same applies to the address of a ComfyUI, which users know better.
func listAddresses(text string) ([]string, error) {
	rest := spacedSeparators.ReplaceAllString(strings.TrimSpace(text), "$1")
	scheme := strings.ToLower(schemePattern.FindString(rest))
	rest = rest[len(scheme):]
	if i := strings.IndexAny(rest, "/?#"); i >= 0 {
		rest = rest[:i]
	}
	rest = strings.TrimSuffix(rest, ".")
	host, typedPort, err := net.SplitHostPort(rest)
	hasPort := err == nil
	if !hasPort {
		host = strings.Trim(rest, "[]")
		typedPort = DefaultPort
	}
	host, isHost := normaliseHost(host)
	port, err := strconv.ParseUint(typedPort, 10, 16)
	if err != nil || port == 0 || !isHost {
		return nil, fmt.Errorf("%.80q is not an address; %w", strings.TrimSpace(text), ErrAddress)
	}
	var ports []int
	if !hasPort || scheme != "" || isComfyUIPort(port) {
		ports = append(ports, defaultPort)
		for _, offset := range advertise.ListPortOffsets() {
			ports = append(ports, defaultPort+int(offset))
		}
	}
	if scheme != "http://" && !slices.Contains(ports, int(port)) { // A coordinator never serves plain HTTP.
		ports = append(ports, int(port))
	}
	var addresses []string
	for _, port := range ports {
		addresses = append(addresses, net.JoinHostPort(host, strconv.Itoa(port)))
	}
	return addresses, nil
}

// normaliseHost removes a final dot, and the leading zeros of an IPv4 address, whose numbers are always decimal.
func normaliseHost(host string) (_ string, isValid bool) {
	host = strings.TrimSuffix(host, ".")
	isNumeric := numericPattern.MatchString(host)
	if isNumeric {
		host = leadingZeros.ReplaceAllString(host, "$1")
	}
	_, err := netip.ParseAddr(host)
	isName := !isNumeric && !strings.ContainsAny(host, ":%")
	return host, hostPattern.MatchString(host) && (err == nil || isName)
}

// isComfyUIPort reports whether a port is usual for ComfyUI Desktop, ComfyUI, or one of its further instances.
func isComfyUIPort(port uint64) bool { return port == 8000 || 8188 <= port && port <= 8199 }
