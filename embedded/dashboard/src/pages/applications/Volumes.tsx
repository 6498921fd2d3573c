// An application's volumes, and the backups of the one that is selected.
import { VOLUME_BACKUPS, useIsServed } from "@/api/resources";
import type { PersistentVolumeClaim } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Backups } from "@/objects/claims/Backups";
import { isLocalPath } from "@/objects/claims/claims";
import { CopyAge, LastRestore, claimText } from "@/objects/claims/ClaimSections";
import { Operations } from "@/objects/claims/Operations";
import { useParam } from "@/router";
import { Card, Facts, ObjectLink, Select, Toolbar } from "@/ui";
import { refOf } from "../shared/pods";
import { ClaimUsage } from "../usage/ClaimUsage";

const m = defineMessages({ backupsOf: ["Backups of", "查看备份"] });

export function Volumes({ claims }: { claims: PersistentVolumeClaim[] }) {
  const [name, setName] = useParam("volume");
  const isServed = useIsServed(VOLUME_BACKUPS);
  const local = claims.filter((claim) => isServed && isLocalPath(claim, undefined));
  const chosen = local.find(({ metadata }) => metadata.name === name) ?? local[0];
  const options = local.map(({ metadata }) => ({ value: metadata.name, label: metadata.name }));

  return (
    <>
      <div className="grid">
        {claims.map((claim) => (
          <Card key={claim.metadata.uid} title={<ObjectLink to={refOf(claim)} />}>
            <Facts
              items={[
                [claimText.used, <ClaimUsage claim={claim} />],
                [
                  claimText.backup,
                  local.includes(claim) && <CopyAge claim={claim} type="BackedUp" />,
                ],
                [claimText.restored, local.includes(claim) && <LastRestore claim={claim} />],
              ]}
            />
          </Card>
        ))}
      </div>
      {chosen && (
        <>
          <Toolbar>
            <h2>{m.backupsOf}</h2>
            <Select
              label={m.backupsOf}
              value={chosen.metadata.name}
              options={options}
              onChange={setName}
            />
          </Toolbar>
          <Backups key={chosen.metadata.uid} claim={chosen} />
          <Operations claim={chosen} />
        </>
      )}
    </>
  );
}
