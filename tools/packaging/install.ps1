# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

<#
.SYNOPSIS
Installs the program distorch on Windows.

.DESCRIPTION
  install.ps1              install it
  install.ps1 -Update      replace the installed one, if there is another build
  install.ps1 -Uninstall   remove it; identity, deployments and models stay

DISTORCH_BASE_URL  where the files of a release are: an address or a folder
                   (default: the publisher's address, or else this script's folder)
DISTORCH_BIN_DIR   where the program goes (%LOCALAPPDATA%\Programs\distorch)
#>
param([switch]$Update, [switch]$Uninstall)

$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue' # its bar makes Windows PowerShell's downloads slow

$published = '' # make dist writes DOWNLOAD_URL here
$base = if ($env:DISTORCH_BASE_URL) { $env:DISTORCH_BASE_URL.TrimEnd('/', '\') } elseif ($published) { $published } else { $PSScriptRoot }
$bin = if ($env:DISTORCH_BIN_DIR) { $env:DISTORCH_BIN_DIR } else { Join-Path $env:LOCALAPPDATA 'Programs\distorch' }
$program = Join-Path $bin 'distorch.exe'
$archive = 'distorch-windows-amd64.zip'

function Get-ReleaseFile($name, $folder) {
    $to = Join-Path $folder $name
    if ($base -match '^https?://') {
        Invoke-WebRequest -UseBasicParsing -Uri "$base/$name" -OutFile $to
    } else {
        Copy-Item (Join-Path $base $name) $to
    }
    $to
}

function Assert-Sum($path, $sums) {
    $name = Split-Path -Leaf $path
    $line = Get-Content $sums | Where-Object { $_ -match "^[0-9a-f]{64}  $([regex]::Escape($name))$" }
    if (-not $line) { throw "$base/SHA256SUMS has no line for $name; nothing was changed" }
    $want = $line.Substring(0, 64)
    $got = (Get-FileHash -Algorithm SHA256 $path).Hash.ToLower()
    if ($got -ne $want) { throw "$base/$name is damaged or not the file of this release: its SHA-256 is $got, SHA256SUMS says $want; nothing was changed" }
}

function Get-ProgramVersion($path) {
    $line = & $path version | Where-Object { $_ -match '^version ' } | Select-Object -First 1
    "$line" -replace '^version *', ''
}

# Windows does not replace a program that runs, but lets it be renamed.
function Move-Away($path) {
    $old = "$path.old"
    if (Test-Path $old) { Remove-Item -Force $old -ErrorAction SilentlyContinue }
    if (Test-Path $path) { Move-Item -Force $path $old }
    Remove-Item -Force $old -ErrorAction SilentlyContinue
}

function Get-RunningService { Get-Service -Name distorch -ErrorAction SilentlyContinue | Where-Object Status -EQ 'Running' }

# Set-UserPath puts the folder into the user's PATH, or takes it out.
function Set-UserPath([switch]$Without) {
    $folders = @("$([Environment]::GetEnvironmentVariable('Path', 'User'))" -split ';' | Where-Object { $_ -and $_ -ne $bin })
    if (-not $Without) { $folders += $bin }
    [Environment]::SetEnvironmentVariable('Path', ($folders -join ';'), 'User')
}

function Install-Program {
    if (-not $base) { throw 'this build has no download location; set DISTORCH_BASE_URL to the address or folder with the files of make dist' }
    $scratch = Join-Path ([IO.Path]::GetTempPath()) ([IO.Path]::GetRandomFileName())
    New-Item -ItemType Directory $scratch | Out-Null
    try {
        $sums = Get-ReleaseFile 'SHA256SUMS' $scratch
        $file = Get-ReleaseFile 'VERSION' $scratch
        Assert-Sum $file $sums
        $new = (Get-Content $file).Trim()
        $old = if (Test-Path $program) { Get-ProgramVersion $program } else { '' }
        if ($old -eq $new) {
            "distorch $new is there already: $program"
            return
        }
        $file = Get-ReleaseFile $archive $scratch
        Assert-Sum $file $sums
        Expand-Archive $file $scratch
        $unpacked = Join-Path $scratch 'distorch/distorch.exe'
        if ((Get-ProgramVersion $unpacked) -ne $new) { throw "the program of $base does not run on this machine; nothing was changed" }
        New-Item -ItemType Directory -Force $bin | Out-Null
        $service = Get-RunningService
        if ($service) { Stop-Service $service }
        Move-Away $program
        Copy-Item $unpacked $program # a moved file would not inherit the service's right to run it
        if (Get-Service -Name distorch -ErrorAction SilentlyContinue) { # release 0.1 granted that right on the file alone
            icacls $bin /grant 'NT SERVICE\distorch:(OI)(NP)RX' | Out-Null
        }
        if ($service) { Start-Service $service }
        if ($old) {
            "distorch $new is in place of ${old}: $program"
            return
        }
        Set-UserPath
        $env:Path = "$bin;$env:Path"
        "distorch $new is installed: $program"
        'Try it:          distorch quickstart'
        'Start a cluster: distorch up'
    } finally {
        Remove-Item -Recurse -Force $scratch
    }
}

function Uninstall-Program {
    if (Get-Service -Name distorch -ErrorAction SilentlyContinue) {
        & $program service uninstall
        if ($LASTEXITCODE) { throw 'its service is still there; nothing was changed' }
    }
    $data = (& $program config show -o json | ConvertFrom-Json).data_dir
    Move-Away $program
    Set-UserPath -Without
    "removed: $program"
    if ($data -and (Test-Path $data)) {
        "kept: $data, with this machine's identity and, on a coordinator, its cluster; to delete that too: Remove-Item -Recurse '$data'"
    }
}

if (($Update -or $Uninstall) -and -not (Test-Path $program)) { throw "distorch is not installed in $bin; DISTORCH_BIN_DIR names another folder" }
if ($Uninstall) { Uninstall-Program } else { Install-Program }
