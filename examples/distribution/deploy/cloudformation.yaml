# Three servers in the default network of an AWS region, each in a zone of its own, and the platform on them:
#
#   aws cloudformation deploy --stack-name flynn --template-file cloudformation.yaml --disable-rollback --parameter-overrides \
#       Package=https://… Domain=example.test Key=NAME
#
# This file only creates servers: do not update the stack. For other servers, see "Move to bigger servers" in docs/operators.md.
# Another version of the launch template would replace all three, so they keep the first. Their disks outlive the stack: delete them
# yourself. The public addresses change when a server is stopped, unless you attach Elastic IPs.
#
# The first server tells CloudFormation the commands with which the others join, and CloudFormation writes them into their user data.
# So no server needs rights in your account, which apps on it could use, too. A token that is found there later opens nothing: it
# was used up by its server.
AWSTemplateFormatVersion: "2010-09-09"
Description: Three servers with Flynn
Metadata:
  # It takes `Joins.Data` for an object; it is one written as JSON, in a string.
  cfn-lint: { config: { ignore_checks: [E1021] } }
Parameters:
  Package:
    Type: String
    Description: Where the servers fetch the Debian package, such as a presigned URL of S3
  Domain:
    Type: String
    Description: The domain of apps
  Key:
    Type: AWS::EC2::KeyPair::KeyName
    Description: Your SSH key, for the user admin
  Size:
    Type: String
    Default: t3.medium
  Network:
    Type: String
    Description: With own, the jobs of different apps cannot reach each other. See docs/three-servers.md
    AllowedValues: [host, own]
    Default: host
  Image:
    Type: AWS::SSM::Parameter::Value<AWS::EC2::Image::Id>
    Default: /aws/service/debian/release/12/latest/amd64

Resources:
  Firewall:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: What users of Flynn reach
      SecurityGroupIngress:
        - { IpProtocol: tcp, FromPort: 22, ToPort: 22, CidrIp: 0.0.0.0/0 }
        - { IpProtocol: tcp, FromPort: 80, ToPort: 80, CidrIp: 0.0.0.0/0 }
        - { IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: 0.0.0.0/0 }
        - { IpProtocol: tcp, FromPort: 2222, ToPort: 2222, CidrIp: 0.0.0.0/0 }
        # Add the port of each TCP or UDP route to this group by hand. Their whole range would open the fixed ports of apps, too.
  HostsFirewall:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !GetAtt Firewall.GroupId
      SourceSecurityGroupId: !GetAtt Firewall.GroupId
      IpProtocol: tcp
      FromPort: 1111
      ToPort: 1113
  WireGuardFirewall:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !GetAtt Firewall.GroupId
      SourceSecurityGroupId: !GetAtt Firewall.GroupId
      IpProtocol: udp
      FromPort: 51820
      ToPort: 51820

  Server:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        InstanceType: !Ref Size
        KeyName: !Ref Key
        SecurityGroupIds: [!GetAtt Firewall.GroupId]
        BlockDeviceMappings:
          - { DeviceName: /dev/xvda, Ebs: { VolumeSize: 30, VolumeType: gp3, Encrypted: true, DeleteOnTermination: false } }
  Server1:
    Type: AWS::EC2::Instance
    UpdateReplacePolicy: Retain
    DeletionPolicy: Delete
    Properties:
      LaunchTemplate: { LaunchTemplateId: !Ref Server, Version: "1" }
      AvailabilityZone: !Select [0, !GetAZs ""]
      UserData:
        Fn::Base64: !Sub |
          #!/bin/sh -eu
          curl -fsSLo /tmp/flynn.deb '${Package}'
          apt-get update
          apt-get install -y /tmp/flynn.deb
          for unit in postgresql mariadb redis-server; do systemctl disable --now "$unit" || true; done
          flynn-host init --id server1 --zone a --network ${Network} --addr "$(hostname -I | cut -d ' ' -f 1)"
          systemctl enable --now flynn-host
          for server in server2 server3; do
              join=$(flynn-host token)
              curl -fsS -X PUT -H 'Content-Type:' '${Founded}' \
                  -d "{\"Status\": \"SUCCESS\", \"Reason\": \"founded\", \"UniqueId\": \"$server\", \"Data\": \"$join\"}"
          done
          # cloud-init sets no HOME, and the admin key is saved there.
          export HOME=/root
          flynn-host bootstrap -n 3 --timeout 900 --domain '${Domain}' && status=SUCCESS || status=FAILURE
          curl -fsS -X PUT -H 'Content-Type:' '${Bootstrapped}' \
              -d "{\"Status\": \"$status\", \"Reason\": \"see /var/log/cloud-init-output.log on server1\", \"UniqueId\": \"bootstrap\", \"Data\": \"-\"}"
  Founded:
    Type: AWS::CloudFormation::WaitConditionHandle
  Joins:
    Type: AWS::CloudFormation::WaitCondition
    DependsOn: Server1
    Properties:
      Handle: !Ref Founded
      Count: 2
      Timeout: "900"
  Server2:
    Type: AWS::EC2::Instance
    UpdateReplacePolicy: Retain
    DeletionPolicy: Delete
    Properties:
      LaunchTemplate: { LaunchTemplateId: !Ref Server, Version: "1" }
      AvailabilityZone: !Select [1, !GetAZs ""]
      UserData:
        Fn::Base64: !Sub |
          #!/bin/sh -eu
          curl -fsSLo /tmp/flynn.deb '${Package}'
          apt-get update
          apt-get install -y /tmp/flynn.deb
          for unit in postgresql mariadb redis-server; do systemctl disable --now "$unit" || true; done
          join=$(echo '${Joins.Data}' | python3 -c 'import json, sys; print(json.load(sys.stdin)["server2"])')
          $join --id server2 --zone b
          systemctl enable --now flynn-host
  Server3:
    Type: AWS::EC2::Instance
    UpdateReplacePolicy: Retain
    DeletionPolicy: Delete
    Properties:
      LaunchTemplate: { LaunchTemplateId: !Ref Server, Version: "1" }
      AvailabilityZone: !Select [2, !GetAZs ""]
      UserData:
        Fn::Base64: !Sub |
          #!/bin/sh -eu
          curl -fsSLo /tmp/flynn.deb '${Package}'
          apt-get update
          apt-get install -y /tmp/flynn.deb
          for unit in postgresql mariadb redis-server; do systemctl disable --now "$unit" || true; done
          join=$(echo '${Joins.Data}' | python3 -c 'import json, sys; print(json.load(sys.stdin)["server3"])')
          $join --id server3 --zone c
          systemctl enable --now flynn-host
  Bootstrapped:
    Type: AWS::CloudFormation::WaitConditionHandle
  Platform:
    Type: AWS::CloudFormation::WaitCondition
    DependsOn: [Server2, Server3]
    Properties:
      Handle: !Ref Bootstrapped
      Timeout: "1800"

Outputs:
  Addresses:
    Description: Let all names in the domain lead here
    Value: !Sub "${Server1.PublicIp} ${Server2.PublicIp} ${Server3.PublicIp}"
  Key:
    Description: Shows the platform's key, for `flynn cluster add -d default DOMAIN KEY`
    Value: !Sub "ssh admin@${Server1.PublicIp} sudo cat /root/.flynnrc"
